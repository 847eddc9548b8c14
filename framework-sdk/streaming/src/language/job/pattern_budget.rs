//! Budget for the regular expressions of job files. Each pattern is bounded, but one file can hold thousands, which a
//! server that validates other people's files cannot afford.
//!
//! Every pattern of a job is compiled here. On a thread without a budget, only the pattern's own limit applies.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use regex::{Error, Regex, RegexBuilder};
use tepui_std_ext::sync::lock;

/// The default of the `regex` crate.
const MAX_REGEX_BYTES: usize = 10 << 20;
/// A compiled pattern does not reveal its size, so it is charged the first of these limits that it fits.
const SIZE_CLASSES: [usize; 3] = [128 << 10, 1 << 20, MAX_REGEX_BYTES];
const BUDGET_BYTES: usize = 32 << 20;
/// Case folding takes time without taking space.
const BUDGET_TIME: Duration = Duration::from_secs(5);
/// These two bound the time by which the last pattern can exceed the budget. Folding one class may visit all Unicode.
const MAX_PATTERN_BYTES: usize = 8192;
const MAX_FOLDED_CLASSES: usize = 64;

thread_local! {
    static BUDGET: RefCell<Option<PatternBudget>> = const { RefCell::new(None) };
}

/// Limits the memory and time that parsing jobs may spend on regular expressions. A pattern is charged only once.
#[derive(Clone, Default)]
pub struct PatternBudget(Arc<Mutex<Account>>);

#[derive(Default)]
struct Account {
    bytes: usize,
    time: Duration,
    is_exhausted: bool,
    /// By pattern, flags and size limit.
    compiled: BTreeMap<(String, String, usize), Regex>,
}

impl PatternBudget {
    /// Applies the budget to every job that this thread parses from now on.
    pub fn install(&self) {
        BUDGET.set(Some(self.clone()));
    }

    /// Returns the budget of this thread.
    pub fn current() -> Option<Self> {
        BUDGET.with_borrow(Clone::clone)
    }

    /// Returns whether a pattern was refused that might be valid without a budget.
    pub fn is_exhausted(&self) -> bool {
        lock(&self.0).is_exhausted
    }
}

impl Account {
    fn compile(&mut self, builder: &mut RegexBuilder, max_bytes: usize) -> Result<Regex, Error> {
        for class in SIZE_CLASSES.into_iter().filter(|class| *class <= max_bytes) {
            self.bytes += class;
            self.is_exhausted |= self.bytes > BUDGET_BYTES || self.time > BUDGET_TIME;
            if self.is_exhausted {
                return Err(Error::Syntax("the job's patterns are too many or too large".to_owned()));
            }

            let started = Instant::now();
            let result = builder.size_limit(class).build();
            self.time += started.elapsed();
            if !matches!(result, Err(Error::CompiledTooBig(_))) {
                return result;
            }
        }
        Err(Error::CompiledTooBig(max_bytes))
    }
}

/// Compiles a pattern as [`Regex::new`] does.
pub(crate) fn compile(pattern: &str) -> Result<Regex, Error> {
    build(&mut RegexBuilder::new(pattern), pattern, "", MAX_REGEX_BYTES)
}

/// Builds the pattern that `builder` has with these flags. `max_bytes` is one of the size classes.
pub(crate) fn build(
    builder: &mut RegexBuilder,
    pattern: &str,
    flags: &str,
    max_bytes: usize,
) -> Result<Regex, Error> {
    let Some(budget) = PatternBudget::current() else { return builder.size_limit(max_bytes).build() };
    let mut account = lock(&budget.0);
    let key = (pattern.to_owned(), flags.to_owned(), max_bytes);
    if let Some(regex) = account.compiled.get(&key) {
        return Ok(regex.clone());
    }

    account.is_exhausted |=
        pattern.len() > MAX_PATTERN_BYTES || count_folded_classes(pattern, flags) > MAX_FOLDED_CLASSES;
    let regex = account.compile(builder, max_bytes)?;
    account.compiled.insert(key, regex.clone());
    Ok(regex)
}

/// Returns an upper bound on the character classes of a pattern that ignores case anywhere, and otherwise 0.
fn count_folded_classes(pattern: &str, flags: &str) -> usize {
    let sets_flag =
        |group: &str| group.chars().take_while(|c| !matches!(c, ':' | ')' | '<')).any(|c| c == 'i');
    // With the flag `x`, white space and comments may stand between the parenthesis and the question mark.
    let may_fold = flags.contains('i') || pattern.split('?').skip(1).any(sets_flag);
    let starts = ["[", "\\p", "\\P", "&&", "--", "~~"];
    if may_fold { starts.iter().map(|start| pattern.matches(start).count()).sum() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::Job;

    fn build_job(patterns: usize) -> String {
        let tests: Vec<String> = (0..patterns).map(|index| format!("a ~ 'x{index}'")).collect();
        let columns: Vec<String> = tests.chunks(10).map(|tests| tests.join(" OR ")).collect();
        format!(
            "name = 'a'\nsql = \"SELECT {} FROM source\"\nsink = {{ kind = 'stdout' }}\n\
             source = {{ kind = 'files', path = '/in', columns = [{{ name = 'a' }}] }}",
            columns
                .iter()
                .enumerate()
                .map(|(n, test)| format!("{test} AS c{n}"))
                .collect::<Vec<_>>()
                .join(", ")
        )
    }

    #[test]
    fn only_classes_that_may_be_folded_are_counted() {
        for (pattern, flags, classes) in
            [(r"(?si)[\s\S]\pL", "", 2), ("[a][b]", "gi", 2), ("(?P<id>[0-9]+) (?s:[a])", "", 0)]
        {
            assert_eq!(count_folded_classes(pattern, flags), classes, "{pattern}");
        }
    }

    #[test]
    fn a_budget_charges_each_pattern_once_and_refuses_too_many() {
        let large = build_job(300);
        Job::from_toml_str(&large).unwrap();

        // The test's own thread may later run other tests.
        let check = move || {
            let budget = PatternBudget::default();
            budget.install();
            for _ in 0..4 {
                Job::from_toml_str(&build_job(100)).unwrap();
            }
            assert!(!budget.is_exhausted());

            let error = Job::from_toml_str(&large).unwrap_err().to_string();
            assert!(error.starts_with("sql: ") && error.contains("too many or too large"), "{error}");
            assert!(budget.is_exhausted());
        };
        std::thread::spawn(check).join().unwrap();
    }
}
