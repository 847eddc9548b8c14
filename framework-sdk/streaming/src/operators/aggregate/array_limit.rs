//! The limit of a group's arrays. They grow with every record and become one row, so a single busy key could otherwise
//! exhaust the driver's memory.

use super::Aggregator;
use crate::language::value::Value;
use crate::operators::accumulate::{PRECISE_SCALE, round_to_column};
use crate::operators::groups::Group;
use crate::operators::{Accumulator, GroupTable};

/// How much of a group's key an error shows.
const MAX_KEY_CHARS: usize = 200;

#[derive(Debug, thiserror::Error)]
#[error(
    "aggregate: `array_agg` holds {bytes} bytes for {group}, and `driver.max_array_bytes` is {limit}; raise that, and \
     the job resumes with its state. Shorter windows, more keys or QUALIFY row_number() keep groups smaller"
)]
pub(crate) struct ArraysTooLarge {
    group: String,
    bytes: u64,
    limit: u64,
}

impl Aggregator {
    /// Checks that the arrays of each group together take at most `limit` bytes. It scans the groups, if they have any.
    pub(crate) fn check_arrays(&self, table: &GroupTable, limit: u64) -> Result<(), ArraysTooLarge> {
        let arrays: Vec<usize> =
            (0..self.inputs.len()).filter(|index| self.inputs[*index].is_array).collect();
        if arrays.is_empty() {
            return Ok(());
        }

        let layout = table.layout();
        // The pane queues copy a pane into each of its windows.
        let copies = if layout.has_panes { self.spec.window.count_per_record() } else { 1 };
        for group in table.groups() {
            let measure = |index: &usize| layout.with_accumulator(&group, *index, Accumulator::array_bytes);
            let bytes = arrays.iter().map(measure).sum::<usize>() as u64 * copies;
            if bytes > limit {
                return Err(ArraysTooLarge { group: self.describe_group(&group), bytes, limit });
            }
        }
        Ok(())
    }

    fn describe_group(&self, group: &Group<'_>) -> String {
        if self.keys.is_empty() {
            return "one group".to_owned();
        }

        let mut values = vec![Value::Null; self.keys.len()];
        group.unpack_key(&mut values);
        for index in &self.precise_keys {
            values[*index] = round_to_column(values[*index].clone(), PRECISE_SCALE);
        }

        let mut text = "the key ".to_owned();
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                text += ", ";
            }
            value.write_json(&mut text);
        }
        text.chars().take(MAX_KEY_CHARS).collect()
    }
}
