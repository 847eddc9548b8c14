//! Human-readable plan of a job, as shown by `tepui stream plan`.

use serde::Serialize;
use tepui_std_ext::duration::DurationStyle;
use tepui_std_ext::text::format_count;
use toml::{Table, Value};

use super::spec::*;
use super::{ComputedColumn, Job, Missing, Source};
use crate::language::value::Column;

/// One line of the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Step {
    pub part: &'static str,
    pub text: String,
}

impl Job {
    /// Returns the processing steps from source to sink, followed by the execution settings.
    pub fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut add = |part, text| steps.push(Step { part, text });
        add("source", describe_source(&self.source));
        add("columns", describe_columns(&self.source.columns));
        for ComputedColumn { column, expression, .. } in &self.source.computed {
            add("compute", format!("{} {} = {expression}", column.name, column.kind));
        }
        let may_matter = self.usage.calendar || self.check_implied_zone().is_some();
        if let Some(zone) = self.zone.as_ref().filter(|zone| may_matter || !zone.is_utc()) {
            add("zone", format!("expressions use {}", zone.name()));
        }

        if let Some(event_time) = &self.source.event_time {
            let delay = DurationStyle::Exact.format(event_time.watermark_delay);
            let is_finite_files = self.source.finite && self.source.directory().is_some();
            let watermark = if is_finite_files && !event_time.has_watermark_delay {
                "in a new job no record is late".to_owned()
            } else {
                format!("watermark {delay} behind the latest event time")
            };
            add("event time", format!("column {}, {watermark}", event_time.column));
        }

        for (index, operator) in self.operators.iter().enumerate() {
            let (part, text) = self.describe_operator(index, operator);
            add(part, text);
        }
        if let Some(Deduplicate { keys, within_ms, .. }) = &self.deduplicate {
            let within = within_ms.map(|ms| format!(" within {}", format_millis(ms))).unwrap_or_default();
            add("deduplicate", format!("the first record of each {}{within}", keys.join(", ")));
        }

        if let Some(aggregate) = &self.aggregate {
            let emit = if aggregate.emits_updates { "; a group is emitted after each update" } else { "" };
            add("window", describe_window(aggregate, self.writes_final_rows()) + emit);
            let values: Vec<String> = aggregate.values.iter().map(AggregateValue::describe).collect();
            let by =
                if aggregate.keys.is_empty() { "all records".to_owned() } else { aggregate.keys.join(", ") };
            match &aggregate.rows {
                Some(rows) => add("rows", rows.ranking.describe("record", &aggregate.keys)),
                None => add("aggregate", format!("{} by {by}", values.join(", ")).trim_start().to_owned()),
            }
            if aggregate.selection.having.is_some() {
                add("having", self.text_of(|job| job.get("aggregate")?.get("having")));
            }
            if let Some(rank) = &aggregate.rank {
                add("rank", rank.ranking.describe("group", &rank.partition));
            }
            for (part, text) in
                aggregate.selection.describe(&aggregate.group_columns(self.pipeline_columns()))
            {
                add(part, text);
            }
        }
        if let Some(order) = &self.order {
            add("order", order.describe());
        }

        add("sink", self.sink.spec().describe(&self.sink));
        if let Some(text) = self.describe_revisions() {
            add("revisions", text.to_owned());
        }
        for (part, text) in self.describe_output_schemas() {
            add(part, text);
        }
        if self.checkpoint.is_in_cluster() {
            add("state", "in the cluster, on a majority of the masters".to_owned());
        } else {
            add("state", self.checkpoint.path.display().to_string());
        }

        let interval = DurationStyle::Exact.format(self.batch.interval);

        let grows = !self.has_max_records() && self.can_grow_batches();
        let backlog = match (self.has_batch_interval(), grows) {
            (true, false) => "",
            (true, true) => "; larger with a backlog",
            (false, false) => "; sooner with a backlog",
            (false, true) => "; sooner and larger with a backlog",
        };
        let records = format_count(self.batch.max_records, "record");
        let size = format!("at most {records}, in {}", format_count(self.slots, "slot"));
        if self.starts_on_arrival() {
            add("batches", format!("when input arrives, {size}"));
        } else if self.find_longest_gap() > self.batch.interval {
            let longest = DurationStyle::Exact.format(self.find_longest_gap());
            add(
                "batches",
                format!("every {interval}, or up to {longest} with little input, {size}{backlog}"),
            );
        } else {
            add("batches", format!("every {interval}, {size}{backlog}"));
        }

        let Executors { count, cpus, mem_mib } = self.executors;
        let count = match self.find_executor_range() {
            Some(range) if range.min < range.max => {
                format!("{} to {} as the load needs", range.min, range.max)
            }
            Some(range) => range.min.to_string(),
            None => count.to_string(),
        };
        add("executors", format!("{count}, each with {cpus} cpus and {mem_mib} MiB, in role {}", self.role));
        steps
    }

    pub(super) fn describe_operator(&self, index: usize, operator: &Operator) -> (&'static str, String) {
        match operator {
            Operator::Filter(_) => ("filter", self.operator_text(index, "filter")),
            Operator::Map(column, _) => {
                let text = self.operator_text(index, "map");
                ("map", format!("{text} as {} {}", column.name, column.kind))
            }
            Operator::Split(split) => {
                let part = match &split.separator {
                    Some(separator) => format!("part between `{separator}`"),
                    None => "word".to_owned(),
                };
                ("split", format!("a record for each {part} of {}, as {}", split.column, split.into))
            }
            Operator::Unnest(unnest) => {
                let array = self.operator_text(index, "unnest");
                let columns = describe_columns(&unnest.list_outputs());
                ("unnest", format!("a record for each element of {array}, as {columns}"))
            }
            Operator::Call(call) => {
                let returned = describe_columns(&call.columns);
                let verb = if call.replaces_record() { "returns" } else { "appends" };
                ("call", format!("user-defined function {}, {verb} {returned}", call.function))
            }
            Operator::Project(projections) => {
                let describe = |Projection { input, output, size, .. }: &Projection| {
                    let kind = size.map_or(output.kind.to_string(), |size| size.to_string());
                    if *input == output.name {
                        format!("{input} {kind}")
                    } else {
                        format!("{input} as {} {kind}", output.name)
                    }
                };
                ("project", projections.iter().map(describe).collect::<Vec<_>>().join(", "))
            }
            Operator::Join(join) => {
                let outputs = join.list_outputs();
                let columns =
                    if outputs.is_empty() { "the keys".to_owned() } else { describe_columns(&outputs) };
                let table = match &join.table.feed {
                    Some(feed) => feed.kind.describe(),
                    None => join.table.path.display().to_string(),
                };
                let unmatched = match join.missing {
                    Missing::Null => "",
                    Missing::Drop => "; rows without a match are dropped",
                    Missing::BadRecord => "; records without a match are bad records",
                };

                let on: Vec<&str> = join.matched_columns().map(|column| column.name.as_str()).collect();
                let mut text = format!("{columns} of {table} by {}", on.join(", "));
                if join.condition.is_some() {
                    text += &format!(" when {}", self.operator_text(index, "when"));
                }
                if join.fans_out() {
                    text += "; a record for each match";
                }
                ("join", text + unmatched)
            }
        }
    }

    pub(super) fn operator_text(&self, index: usize, key: &str) -> String {
        let text = self.written_operators.as_ref().and_then(|all| all.get(index)?.get(key)?.as_str());
        text.unwrap_or_default().to_owned()
    }

    fn text_of(&self, find: impl FnOnce(&Table) -> Option<&Value>) -> String {
        let job: Table = toml::from_str(&self.text).unwrap_or_default();
        find(&job).and_then(Value::as_str).unwrap_or_default().to_owned()
    }
}

fn describe_source(source: &Source) -> String {
    let mut text = source.spec().describe();
    if source.finite {
        text.push_str("; finite");
    }
    if source.until.is_some() {
        text.push_str("; until caught up");
    }
    text
}

pub(super) fn describe_columns(columns: &[Column]) -> String {
    let each = columns.iter().map(|column| format!("{} {}", column.name, column.kind));
    each.collect::<Vec<_>>().join(", ")
}

pub(super) fn describe_window(aggregate: &Aggregate, writes_final_rows: bool) -> String {
    let time = format_millis;
    let shift = |offset_ms: i64| match offset_ms {
        0 => String::new(),
        offset_ms => format!(", shifted by {}", time(offset_ms)),
    };

    match aggregate.window {
        Window::Tumbling { size_ms, offset_ms } => format!("{}{}", time(size_ms), shift(offset_ms)),
        Window::Hopping { size_ms, every_ms, offset_ms } => {
            format!("{}, one every {}{}", time(size_ms), time(every_ms), shift(offset_ms))
        }
        Window::Session { session_gap_ms } => format!("sessions with a gap of {}", time(session_gap_ms)),
        Window::Calendar { unit, size, every, offset_ms } => {
            let length = |count: i64| match unit {
                CalendarUnit::Hour => format!("{count} h"),
                CalendarUnit::Day => format!("{count} d"),
                CalendarUnit::Month if count == 1 => "1 month".to_owned(),
                CalendarUnit::Month => format!("{count} months"),
            };
            let hop = if every == size { String::new() } else { format!(", one every {}", length(every)) };
            let zone = aggregate.zone.as_ref().map_or("UTC", |zone| zone.name());
            format!("{} in {zone}{hop}{}", length(size), shift(offset_ms))
        }
        Window::Running { .. } if writes_final_rows => {
            "none; a key is emitted once, at the end of the input".to_owned()
        }
        Window::Running { expire_after_ms } => {
            let expiry = expire_after_ms.map(|ms| format!(", and expires after {} without one", time(ms)));
            format!("none; a key is emitted after each update{}", expiry.unwrap_or_default())
        }
    }
}

pub(super) fn format_millis(ms: i64) -> String {
    format!("{}{}", if ms < 0 { "-" } else { "" }, DurationStyle::Exact.format_ms(ms.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_describe_the_example_jobs() {
        let text = |text: &str| {
            let steps = Job::from_toml_str(text).unwrap().steps();
            steps.iter().map(|step| format!("{}: {}\n", step.part, step.text)).collect::<String>()
        };
        let flights = text(include_str!("../../../../../examples/flights.toml"));
        assert!(flights.contains("window: 1 d\naggregate: count(records) as flights, "), "{flights}");
        let events = text(include_str!("../../../../../examples/events.toml"));
        assert!(
            events.contains(
                "JSON lines received over HTTP at 0.0.0.0:8088, persisted on the disks of two agents"
            ),
            "{events}"
        );
        let clicks = text(include_str!("../../../../../examples/clicks.toml"));
        for line in [
            "source: JSON in Kafka topic clicks, brokers 127.0.0.1:9092",
            "filter: status == 200",
            "sink: PostgreSQL table visits of clicks at 127.0.0.1",
        ] {
            assert!(clicks.contains(line), "{clicks}");
        }
        let words = text(include_str!("../../../../../examples/words.toml"));
        assert!(words.contains("split: a record for each word of line, as word"), "{words}");
        let currency = text(include_str!("../../../../../examples/nexmark/q1.toml"));
        assert!(currency.contains("map: price * 908 / 1000 as price int"), "{currency}");
        let hottest = text(include_str!("../../../../../examples/nexmark/q5.toml"));
        assert!(hottest.contains("top: 1 per window, largest bids first"), "{hottest}");
        let new = text(include_str!("../../../../../examples/nexmark/q8.toml"));
        assert!(new.contains("having: registered > 0 and auctions > 0"), "{new}");
    }
}
