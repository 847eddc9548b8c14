//! Fuzz targets for the SQL and the expressions of a stream job.

use tepui_streaming::Job;

use super::random::FuzzRng;
use super::{FuzzTarget, allocation, ensure};

/// Compiling a regular expression takes most of it.
const MAX_ALLOCATED_BYTES: usize = 256 << 20;

const OTHER_KEYS: &str = "name = 'a'\nsink = { kind = 'files', path = '/out' }\ncheckpoint.path = '/state'\n\
    source = { kind = 'files', path = '/in', finite = true, columns = [{ name = 's' }, { name = 'i', type = 'int' }, \
    { name = 'x', type = 'decimal' }, { name = 't', type = 'time' }, { name = 'd', type = 'date' }, \
    { name = 'j', type = 'json' }] }";

/// Expressions that both languages accept.
const EXPRESSIONS: &[&str] = &[
    "i * (1.0 / 1024 / 1024) + 0.00000001",
    "round(x / 365, 2)::decimal(10,2) ^ 2",
    "case when i between 1 and 2 then greatest(x, 1) else try_cast(s as int) end",
    "extract(epoch from t - d) / 60",
    "(t at time zone 'Europe/Berlin')::date + interval '1 month'",
    "to_char(date_trunc('week', now()), 'FMDay, DD Mon YYYY') || to_char(x, 'FM9,990.00')",
    "to_timestamp(s, 'YYYY-MM-DD HH24:MI:SS.US') > timestamp '2024-03-01 10:00'",
    "s like 'a!_%' escape '!' or s similar to '(a|b)%' or s ~* '^k'",
    "regexp_replace(lpad(s, 3), '(a+)', '<\\1>', 'g')",
    "(j -> 'a' ->> 0 is distinct from j #>> '{b,1}') and j @> '{\"a\": 1}'",
    "i = any(array[1, 2]) and position('a' in s) > (i & 3)",
];

const STATEMENTS: &[&str] = &[
    "SELECT EXPRESSION AS v FROM source",
    "SELECT s FROM (SELECT s, EXPRESSION AS v FROM source) t WHERE v IS NOT NULL",
    "SELECT EXPRESSION, sum(x) / count(*) FROM source GROUP BY 1 HAVING stddev(x) > 1 ORDER BY 2 DESC LIMIT 3",
    "SELECT EXPRESSION, e, n FROM source CROSS JOIN LATERAL unnest(j) WITH ORDINALITY AS u(e BIGINT, n)",
    "SELECT EXPRESSION, key FROM source, jsonb_each_text(j) WHERE s LIKE ANY(ARRAY['a%', '%b'])",
];

const DICTIONARY: &[&str] = &[
    "(",
    ")",
    "[",
    "]",
    "'",
    ",",
    "::",
    "->",
    "->>",
    "||",
    "^",
    "~",
    " null ",
    " not ",
    " and ",
    "timestamp(6)",
    "decimal(100,-100)",
    "varchar(0)",
    "jsonb",
    " interval ",
    "9223372036854775807",
    "1e1000",
    "é",
];

struct JobTarget {
    name: &'static str,
    /// Texts in which `EXPRESSION` is replaced.
    frames: &'static [&'static str],
    /// Returns the keys of the job, given the input as a TOML string.
    to_keys: fn(&str) -> String,
}

impl FuzzTarget for JobTarget {
    fn name(&self) -> &str {
        self.name
    }

    fn generate(&mut self, seed: u64) -> Vec<u8> {
        let mut rng = FuzzRng::new(seed);
        let frame = rng.pick_str(self.frames).to_owned();
        frame.replace("EXPRESSION", rng.pick_str(EXPRESSIONS)).into_bytes()
    }

    fn dictionary(&self) -> &[&'static str] {
        DICTIONARY
    }

    fn relative_cost(&self) -> u64 {
        40
    }

    fn feed(&mut self, input: &[u8]) -> Result<String, String> {
        // A JSON string is a TOML string too.
        let quoted = serde_json::Value::from(String::from_utf8_lossy(input)).to_string();
        let text = format!("{}\n{OTHER_KEYS}", (self.to_keys)(&quoted));
        allocation::limit(MAX_ALLOCATED_BYTES, || check_job(&text))?
    }
}

fn check_job(text: &str) -> Result<String, String> {
    let job = match Job::from_toml_str(text) {
        Ok(job) => job,
        Err(error) => return Ok(error.to_string()),
    };

    let again =
        Job::from_toml_str(job.as_toml()).map_err(|error| format!("its driver rejects it: {error}"))?;
    ensure(again.topology_hash() == job.topology_hash(), "its driver reads another job")?;
    Ok(format!("valid: {}", job.expression_warnings().join("; ")))
}

pub(super) fn targets() -> Vec<Box<dyn FuzzTarget>> {
    vec![
        Box::new(JobTarget { name: "stream-sql", frames: STATEMENTS, to_keys: |sql| format!("sql = {sql}") }),
        Box::new(JobTarget {
            name: "stream-expression",
            frames: &["EXPRESSION", "coalesce(EXPRESSION, null)"],
            to_keys: |expression| format!("operators = [{{ map = {expression}, as = 'v' }}]"),
        }),
    ]
}
