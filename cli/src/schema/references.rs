//! Descriptions of keys, read from the manual's tables. A table's first columns are `Key`, or `Kind` and `Key`.

/// One key in a row of the manual.
pub(super) struct Reference {
    /// Its full path in each table that it goes in.
    pub(super) paths: Vec<String>,
    pub(super) description: String,
}

/// Returns the keys in the section of `page` that has this heading.
pub(super) fn read_section(page: &str, heading: &str, tables: &[String]) -> Vec<Reference> {
    let is_start = |line: &&str| line.starts_with('#') && line.trim_start_matches('#').trim() == heading;
    let lines = page.lines().skip_while(|line| !is_start(line)).skip(1);

    let mut references = Vec::new();
    let mut columns = Vec::new();
    for line in lines.take_while(|line| !line.starts_with("##")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        if !line.starts_with('|') {
            columns.clear();
        } else if columns.is_empty() {
            columns = cells;
        } else {
            references.extend(read_row(&columns, &cells, tables));
        }
    }

    assert!(
        !references.is_empty(),
        "no section {heading:?} has a table of keys; correct cli/schemas/sources.toml"
    );
    references
}

fn read_row(columns: &[&str], cells: &[&str], tables: &[String]) -> Vec<Reference> {
    let find_cell = |name: &str| {
        let index =
            columns.iter().position(|column| *column == name || column.starts_with(&format!("{name} ")));
        index.map_or("", |index| cells[index])
    };

    let kinds = list_code(find_cell("Kind"));
    let tables: Vec<String> = if kinds.is_empty() {
        tables.to_vec()
    } else {
        kinds.iter().map(|kind| format!("{}({kind})", tables[0])).collect()
    };

    let mut description = remove_links(cells[cells.len() - 1].trim_end_matches('.')) + ".";
    let default = find_cell("Default");
    if !["", "–"].contains(&default) && !default.contains("required") {
        description += &format!(" Default: {}.", remove_links(default));
    }

    let keys = list_code(find_cell("Key"));
    let to_reference = |key: &&str| {
        // In "`a.b`, `.c`", the second key is `a.c`.
        let parent = if key.starts_with('.') { keys[0].split('.').next().unwrap() } else { "" };
        let paths = tables.iter().map(|table| join_path(table, &format!("{parent}{key}"))).collect();
        Reference { paths, description: description.clone() }
    };
    keys.iter().map(to_reference).collect()
}

pub(super) fn join_path(table: &str, key: &str) -> String {
    if table.is_empty() { key.to_owned() } else { format!("{table}.{key}") }
}

/// Returns the parts of a text that are in backticks.
fn list_code(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

/// Replaces each `[text](target)` with its text.
fn remove_links(text: &str) -> String {
    let Some((before, after)) = text.split_once("](") else { return text.to_owned() };
    let (start, label) = before.rsplit_once('[').unwrap();
    format!("{start}{label}{}", remove_links(after.split_once(')').unwrap().1))
}
