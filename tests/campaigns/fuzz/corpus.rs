//! Bounded fuzzing corpus: keeps one input to mutate for each combination of result and size class.

use std::collections::BTreeMap;

use super::random::FuzzRng;

/// Limits on the number of inputs and on their total size.
const MAX_INPUTS: usize = 4096;
const MAX_BYTES: usize = 64 << 20;
/// Number of characters of a result that are compared.
const MAX_RESULT_CHARS: usize = 60;

#[derive(Debug, Default)]
pub(super) struct Corpus {
    by_shape: BTreeMap<(u32, String), usize>,
    inputs: Vec<Vec<u8>>,
    bytes: usize,
}

impl Corpus {
    pub(super) fn len(&self) -> usize {
        self.inputs.len()
    }

    pub(super) fn pick<'a>(&'a self, rng: &mut FuzzRng) -> Option<&'a [u8]> {
        (!self.inputs.is_empty()).then(|| rng.pick(&self.inputs).as_slice())
    }

    /// Adds an input with a new result. Occasionally replaces the stored input that has the same result.
    pub(super) fn add(&mut self, input: &[u8], result: &str, rng: &mut FuzzRng) {
        // Ignore digits: numbers and positions vary between inputs without indicating new behavior.
        let chars = result.chars().filter(|ch| !ch.is_ascii_digit());
        let shape =
            (input.len().next_power_of_two().trailing_zeros(), chars.take(MAX_RESULT_CHARS).collect());
        if let Some(index) = self.by_shape.get(&shape) {
            if rng.percent(2) {
                let kept = &mut self.inputs[*index];
                self.bytes = self.bytes + input.len() - kept.len();
                *kept = input.to_vec();
            }
        } else if self.inputs.len() < MAX_INPUTS && self.bytes + input.len() < MAX_BYTES {
            self.by_shape.insert(shape, self.inputs.len());
            self.bytes += input.len();
            self.inputs.push(input.to_vec());
        }
    }
}
