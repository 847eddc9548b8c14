//! Heap meter of the fuzzing executables. Including this module replaces the global allocator.

use tepui_tests::fuzz::{HeapUse, set_heap_meter};

pub(crate) fn install() {
    set_heap_meter(|work| {
        let counts = allocation_counter::measure(work);
        HeapUse { peak: counts.bytes_max as usize, retained: counts.bytes_current.max(0) as usize }
    });
}
