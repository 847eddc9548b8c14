//! Closing of hopping windows whose groups are panes.

use super::KeyedState;
use crate::language::value::Value;
use crate::operators::Overflow;
use crate::operators::groups::Group;

impl KeyedState {
    /// Passes the rows of the windows that end after the state's watermark and by `watermark_ms` to `emit`, in output
    /// order, and returns the number of these windows. It does nothing in a job without panes.
    pub(super) fn close_sliding_windows<E>(
        &mut self,
        watermark_ms: i64,
        mut emit: impl FnMut(&[Value]) -> Result<(), E>,
        to_error: fn(Overflow) -> E,
    ) -> Result<u64, E> {
        let Some(aggregator) = &self.operators.aggregator else { return Ok(0) };
        let Some(windows) = aggregator.sliding_windows() else { return Ok(0) };
        let mut start_ms = windows.find_first_open(self.watermark_ms.unwrap_or(i64::MIN));
        if windows.find_last_end(start_ms) > watermark_ms {
            return Ok(0);
        }

        let queues = &mut self.pane_queues;
        let mut entering = Vec::new();
        for (index, shard) in (0_u16..).zip(&self.shards) {
            let panes = shard.groups.list_starts(queues.end_ms()..watermark_ms);
            entering.extend(panes.map(|(pane_ms, id)| (pane_ms, index, id)));
        }
        entering.sort_unstable();

        let layout = self.shards[0].groups.layout();
        let mut entering = entering.into_iter().peekable();
        let mut row = Vec::new();
        let mut closed = 0;
        loop {
            // Windows without records are skipped at once, however many there are.
            if queues.is_empty() {
                let Some((pane_ms, ..)) = entering.peek() else { return Ok(closed) };
                start_ms = start_ms.max(windows.find_first_open(*pane_ms));
            }
            let end_ms = windows.find_last_end(start_ms);
            if end_ms > watermark_ms {
                return Ok(closed);
            }

            while let Some((_, index, id)) = entering.next_if(|(pane_ms, ..)| *pane_ms < end_ms) {
                queues.push(&self.shards[usize::from(index)].groups, id).map_err(to_error)?;
            }

            let next_ms = windows.find_next(start_ms);
            let emit_group =
                |group: &Group<'_>| aggregator.emit_group(layout, group, &mut row, &mut emit, to_error);
            queues.close_window(layout, start_ms..end_ms, next_ms, emit_group, to_error)?;
            start_ms = next_ms;
            closed += 1;
        }
    }
}
