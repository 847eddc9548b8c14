//! Tests of the changes that signatures allow, and of how they describe the others.

use super::*;
use crate::language::job::edit;

const STATELESS: &str = "name = 'a'
    [source]
    kind = 'kafka'
    brokers = 'broker:9092'
    topic = 'orders'
    columns = [{ name = 'shop' }, { name = 'price', type = 'int' }, { name = 'at', type = 'time' }]
    event_time = { column = 'at', watermark_delay = '1s' }
    [sink]
    kind = 'files'
    path = '/out'";

const STATE: &str = "operators = [{ filter = 'price > 0' }, { map = 'price * 2', as = 'amount' }]
    window.size = '1h'
    deduplicate = { keys = ['shop', 'at'], within = '1h' }
    aggregate.keys = ['shop']
    aggregate.values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'sum' }]";

/// Returns the job with each line of `changes`, `key = value`, applied.
fn sign(changes: &str) -> Signature {
    let parse = |line: &str| format!("value = {line}").parse::<toml::Table>().unwrap()["value"].clone();
    let lines = changes.lines().filter_map(|line| line.trim().split_once(" = "));
    let changes: Vec<_> = lines.map(|(key, value)| (key, parse(value))).collect();
    Signature::of(&Job::from_toml_str(&edit(STATELESS, &changes).unwrap()).unwrap())
}

fn find_conflicts(base: &str, changes: &str) -> Vec<Conflict> {
    sign(base).find_conflicts(&sign(&format!("{base}\n{changes}")), true)
}

#[test]
fn a_job_without_state_can_change_anything_between_source_and_sink() {
    for changes in [
        "operators = [{ filter = 'price > 1' }, { split = { column = 'shop', into = 'word' } }]",
        "source.columns = [{ name = 'at', type = 'time' }, { name = 'key', from = 'key' }, { name = 'price' }]",
        "source.null_values = ['NA']",
        "source.event_time.watermark_delay = '1h'",
    ] {
        assert_eq!(find_conflicts("", changes), [], "{changes}");
    }
}

#[test]
fn state_survives_changes_that_keep_its_lineage() {
    for changes in [
        "operators = [{ map = 'price * 2', as = 'amount' }, { filter = \"shop != 'x'\" }]",
        // Every index moves.
        "source.columns = [{ name = 'new' }, { name = 'at', type = 'time' }, { name = 'price', type = 'int' }, \
         { name = 'shop' }]",
        "operators = [{ project = [{ column = 'price', as = 'p' }, { column = 'at' }, { column = 'shop' }] }, \
         { map = 'p', as = 'q' }, { map = 'q * 2', as = 'amount' }]",
        "aggregate.values = [{ function = 'count', as = 'rows' }, { function = 'sum', column = 'amount', as = 's' }]",
        "aggregate.having = 'n > 1'",
        "source.event_time.watermark_delay = '1h'",
    ] {
        assert_eq!(find_conflicts(STATE, changes), [], "{changes}");
    }
}

#[test]
fn a_refusal_names_the_key_and_both_values() {
    let sum = "{ function = 'sum', column = 'amount', as = 'sum' }";
    let count = "{ function = 'count', as = 'n' }";
    let max = "{ function = 'max', column = 'price', as = 'max' }";
    for (changes, expected) in [
        ("window.size = '2h'", "`window` (was 1 h, now 2 h)"),
        ("source.topic = 'other'", "`source.topic` (was orders, now other)"),
        ("sink.format = 'jsonl'", "`sink.format` (was csv, now jsonl)"),
        ("deduplicate.within = '2h'", "`deduplicate.within` (was 1 h, now 2 h)"),
        ("deduplicate.keys = ['shop']", "`deduplicate.keys` (was [shop (text), at (time)], now shop (text))"),
        ("aggregate.keys = ['price']", "`aggregate.keys` (was shop (text), now price (int))"),
        (
            "operators = [{ map = 'price * 3', as = 'amount' }]",
            "now [count(records), sum(`price * 3` from price (int))]",
        ),
        (&format!("aggregate.values = [{count}, {sum}, {max}]"), "would pass for a total"),
        (&format!("aggregate.values = [{sum}, {count}]"), "in the old order"),
        (&format!("aggregate.values = [{sum}]"), "`aggregate.select`"),
        (
            "operators = [{ map = 'price * 2', as = 'amount' }, { map = 'shop', as = 'copy' }, \
             { split = { column = 'copy', into = 'word' } }]",
            "(was not set, now words of shop (text)): the state has counted other rows",
        ),
    ] {
        let conflicts = find_conflicts(STATE, changes);
        assert!(matches!(&conflicts[..], [only] if only.to_string().contains(expected)), "{conflicts:?}");
    }
}

#[test]
fn a_column_that_keeps_its_name_and_index_can_still_lose_its_meaning() {
    let rest = "{ name = 'price', type = 'int' }, { name = 'at', type = 'time' }";
    for changes in [
        "operators = [{ map = 'price * 2', as = 'amount' }, { map = 'upper(shop)', as = 'shop' }]",
        &format!("source.columns = [{{ name = 'shop', from = 'key' }}, {rest}]"),
        &format!("source.columns = [{{ name = 'shop', type = 'int' }}, {rest}]"),
    ] {
        let keys: Vec<_> = find_conflicts(STATE, changes).into_iter().map(|conflict| conflict.key).collect();
        assert_eq!(keys, ["aggregate.keys", "deduplicate.keys"], "{changes}");
    }

    let csv = format!("{STATE}\nsource.format = 'csv'");
    let appended = format!("source.columns = [{{ name = 'shop' }}, {rest}, {{ name = 'new' }}]");
    let prepended = format!("source.columns = [{{ name = 'new' }}, {{ name = 'shop' }}, {rest}]");
    assert_eq!(find_conflicts(&csv, &appended), []);
    assert!(find_conflicts(&csv, &prepended)[0].to_string().contains("now shop (text, field 2)"));
}

#[test]
fn every_argument_of_an_aggregate_has_a_lineage() {
    let base =
        "operators = [{ map = 'price + 1', as = 'rank' }, { unnest = 'cast(shop as json)', as = 'item' }]
        aggregate.values = [{ function = 'max_by', column = 'item', by = 'rank', as = 'best' }]";
    for (old, new, key) in [
        ("price + 1", "price - 1", "aggregate.values"),
        ("as = 'item'", "as = 'item', type = 'int'", "aggregate.values"),
        ("as = 'item'", "as = 'item', keep_empty = true", ROWS),
    ] {
        let conflicts = find_conflicts(base, &base.replace(old, new));
        assert_eq!(conflicts.last().map(|conflict| conflict.key.as_str()), Some(key), "{new}");
    }
    assert_eq!(find_conflicts(base, &base.replace("'rank'", "'other'")), []);
}

#[test]
fn two_passes_over_one_array_give_different_columns() {
    let base = "operators = [{ unnest = 'cast(shop as json)', as = 'a' }, { unnest = 'cast(shop as json)', as = 'b' }]
        aggregate.keys = ['a', 'b']";
    assert_eq!(find_conflicts(base, "aggregate.keys = ['b', 'a']")[0].key, KEYS);
}

#[test]
fn sorted_rows_keep_the_columns_that_they_are_sorted_by() {
    let project = |first: &str, second: &str| {
        format!(
            "operators = [{{ project = [{{ column = 'price', as = '{first}' }}, \
             {{ column = 'at', as = '{second}' }}] }}]"
        )
    };
    let base =
        format!("source.finite = true\norder = {{ by = [{{ column = 'x' }}] }}\n{}", project("x", "y"));
    assert_eq!(find_conflicts(&base, &project("x", "z")), []);
    assert_eq!(find_conflicts(&base, &project("y", "x"))[0].key, "order.by");

    let base = format!("{base}\norder = {{ limit = 1, drop = ['x'] }}");
    assert_eq!(find_conflicts(&base, &project("y", "x"))[0].key, "order.drop");
}

#[test]
fn the_decoding_of_a_field_is_part_of_its_lineage() {
    let columns = |shop: &str, more: &str| {
        format!("source.columns = [{{ name = 'shop'{shop} }}, {{ name = 'at', type = 'time' }}{more}]")
    };
    let avro =
        "source.format = 'avro'\nsource.registry = { url = 'http://registry' }\naggregate.keys = ['shop']";
    let debezium =
        format!("source.envelope = 'debezium'\n{}", columns("", ", { name = 'gone', from = 'deleted' }"));
    for (old, new, expected) in [
        ("", columns(", encoding = 'base64'", ""), "encoding base64"),
        (", scale = 2", columns(", scale = 3", ""), "{\"Decimal\":3}"),
        (", from = 'key'", "source.key_format = 'json'".to_owned(), "one of its fields"),
        ("", debezium, "envelope debezium"),
    ] {
        let base = format!("{avro}\n{}", columns(old, ""));
        assert_ne!(sign(&base).hash, sign(&format!("{base}\n{new}")).hash, "{new}");
        let conflicts = find_conflicts(&base, &new);
        assert!(conflicts[0].key == KEYS && conflicts[0].new.contains(expected), "{conflicts:?}");
    }

    let base = format!("{avro}\n{}", columns("", ""));
    let renamed = columns(", aliases = ['store'], default = 'none'", ", { name = 'new', default = 'x' }");
    assert_eq!(find_conflicts(&base, &renamed), []);
    assert_eq!(
        sign(&base).list_notation_changes(&sign(&format!("{base}\n{renamed}"))),
        ["`shop` (was the defaults; now aliases store, default `none`)"]
    );
}

#[test]
fn state_cannot_appear_or_vanish_after_the_first_commit() {
    let stateless = sign("");
    let stateful = sign(STATE);
    assert!(Conflict::describe_all(&stateless.find_conflicts(&stateful, true)).contains("pass for a total"));
    assert!(Conflict::describe_all(&stateful.find_conflicts(&stateless, true)).contains("would be lost"));
    assert_eq!(stateless.find_conflicts(&stateful, false), []);
}
