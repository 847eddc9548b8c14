//! Search for the keys of a job file. A reader asks for some keys only after it has seen others, so each request that
//! is new is answered with every kind of value that might lead to more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tepui_job_file::trace::{self, Access, Request};
use toml::{Table, Value};

/// Stands for any name of the user's, in paths and keys.
pub(super) const ANY_NAME: &str = "*";
/// Between them, these suit every table whose names the user chooses.
const SAMPLE_NAMES: [&str; 2] = ["0", DOTTED_NAME];
const DOTTED_NAME: &str = "spark.0";
/// One value of each form that a reader tells apart.
const SAMPLE_FORMS: &str = "forms = ['x', '1MiB', 1, 1.5, true, ['x'], [{}], {}]";

/// The tables of a file, by paths such as `source(kafka).columns[]` and `tables.*`.
pub(super) type Shapes = BTreeMap<String, Shape>;

/// What a reader asks of one table.
#[derive(Default)]
pub(super) struct Shape {
    pub(super) requests: BTreeMap<String, Vec<Request>>,
    /// The keys that some document was told it lacks.
    missed: BTreeSet<String>,
    /// The keys that every document had, or was told it lacks.
    indispensable: Option<BTreeSet<String>>,
}

impl Shape {
    pub(super) fn list_required(&self) -> Vec<&str> {
        let keys = self.indispensable.iter().flatten();
        keys.filter(|key| self.missed.contains(*key)).map(String::as_str).collect()
    }
}

/// Returns the tables that `read` knows. Those named in `variants` get a shape for each value of their `kind`.
pub(super) fn find_shapes(read: fn(&str), seeds: &[Table], variants: &[String]) -> Shapes {
    let mut search = Search { variants, shapes: Shapes::new(), answered: BTreeSet::new() };
    let mut queue = VecDeque::from(seeds.to_vec());
    let mut seen = BTreeSet::new();

    while let Some(document) = queue.pop_front() {
        let text = toml::to_string(&document).unwrap();
        if seen.insert(text.clone()) {
            let accesses = trace::record(&mut || read(&text));
            search.note_required(&document, &accesses);
            queue.extend(search.vary(&document, &accesses));
        }
    }
    search.shapes
}

struct Search<'a> {
    variants: &'a [String],
    shapes: Shapes,
    /// Each request by its shape, its key as it was written, and its debug text.
    answered: BTreeSet<(String, String, String)>,
}

impl Search<'_> {
    /// Records the new requests, and returns the documents that answer them.
    fn vary(&mut self, document: &Table, accesses: &[Access]) -> Vec<Table> {
        let mut documents = Vec::new();
        for Access { table, key, request } in accesses {
            // A path cannot tell a name with a dot from two names.
            if table.contains(DOTTED_NAME) {
                continue;
            }

            let path = self.generalize(document, table);
            if !self.answered.insert((path.clone(), key.clone(), format!("{request:?}"))) {
                continue;
            }

            // Tables of the user's within each other would never end.
            let is_endless = *request == Request::Keys && path.ends_with(ANY_NAME);
            let name = if SAMPLE_NAMES.contains(&key.as_str()) { ANY_NAME } else { key.as_str() };
            let requests = self.shapes.entry(path).or_default().requests.entry(name.to_owned()).or_default();
            requests.push(request.clone());

            let is_present = find_table(document, table).is_some_and(|table| table.contains_key(key));
            if *request != Request::Keys {
                let samples = list_samples(request, is_present).into_iter();
                documents.extend(samples.map(|sample| set_value(document, table, key, sample)));
            } else if !is_endless {
                documents.extend(SAMPLE_NAMES.map(|name| set_value(document, table, name, "x".into())));
            }
        }
        documents
    }

    fn note_required(&mut self, document: &Table, accesses: &[Access]) {
        let mut missed: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for access in accesses {
            let keys = missed.entry(&access.table).or_default();
            if access.request == Request::Required {
                keys.insert(access.key.clone());
            }
        }

        for (table, mut keys) in missed {
            let path = self.generalize(document, table);
            let shape = self.shapes.entry(path).or_default();
            shape.missed.extend(keys.iter().cloned());
            keys.extend(find_table(document, table).into_iter().flat_map(Table::keys).cloned());
            shape.indispensable.get_or_insert_with(|| keys.clone()).retain(|key| keys.contains(key));
        }
    }

    /// Returns the path of a table's shape.
    fn generalize(&self, document: &Table, table: &str) -> String {
        let mut steps: Vec<String> = table.split('.').map(|step| step.replace("[0]", "[]")).collect();
        for step in steps.iter_mut().filter(|step| SAMPLE_NAMES.contains(&step.as_str())) {
            *step = ANY_NAME.to_owned();
        }
        if self.variants.contains(&steps[0]) {
            let kind = document[steps[0].as_str()]["kind"].as_str().unwrap();
            steps[0] = format!("{}({kind})", steps[0]);
        }
        steps.join(".")
    }
}

fn list_samples(request: &Request, is_present: bool) -> Vec<Value> {
    match request {
        Request::Peek => SAMPLE_FORMS.parse::<Table>().unwrap()["forms"].as_array().unwrap().clone(),
        Request::Choice(names) => names.iter().map(|name| name.as_str().into()).collect(),
        Request::Boolean => vec![true.into(), false.into()],
        // The bound of one key may be the value of another.
        Request::Integer { max, .. } => vec![i64::try_from(*max).unwrap_or(i64::MAX).into()],
        Request::Tables { .. } => vec![Value::Array(vec![Value::Table(Table::new())])],
        _ if is_present => Vec::new(),
        Request::Presence | Request::Text => vec!["x".into()],
        Request::Texts { .. } => vec![vec!["x"].into()],
        Request::Table | Request::Number { .. } | Request::Keys | Request::Required => Vec::new(),
    }
}

fn find_table<'a>(document: &'a Table, path: &str) -> Option<&'a Table> {
    let mut steps = path.split('.').filter(|step| !step.is_empty());
    steps.try_fold(document, |table, step| match step.strip_suffix("[0]") {
        Some(name) => table.get(name)?.get(0)?.as_table(),
        None => table.get(step)?.as_table(),
    })
}

/// Returns the document with one more value, and with the tables that lead to it.
fn set_value(document: &Table, path: &str, key: &str, value: Value) -> Table {
    let mut changed = document.clone();
    let mut table = &mut changed;
    for step in path.split('.').filter(|step| !step.is_empty()) {
        let entry = match step.strip_suffix("[0]") {
            Some(name) => &mut table[name][0],
            None => table.entry(step).or_insert(Value::Boolean(false)),
        };
        if !entry.is_table() {
            *entry = Value::Table(Table::new());
        }
        table = entry.as_table_mut().unwrap();
    }

    table.insert(key.to_owned(), value);
    changed
}
