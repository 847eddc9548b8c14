//! Type inference: decides the type of each sampled column, and the keys that apply to all of them.

use std::collections::BTreeSet;

use super::numbers::{DecimalMark, Versions, detect_versions};
use super::quote;
use super::sample::{FieldKind, InputSample, SampledColumn};
use super::times::{TimeSpelling, choose_time_type, infer_spelling, is_finer_than_us, suggest_epoch_format};
use crate::connectors::source::format::replace_non_finite;
use crate::language::time::parse_date_of_timestamp;
use crate::language::value::Type;

/// What R, pandas, spreadsheets, databases and web servers write for a missing value.
const NULL_MARKERS: [&str; 11] =
    ["NA", "N/A", "n/a", "#N/A", "NULL", "null", "NaN", "nan", "None", "\\N", "-"];

#[derive(Default)]
pub(super) struct InferredSchema {
    pub(super) columns: Vec<InferredColumn>,
    /// Lines of `[source]`.
    pub(super) keys: BTreeSet<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) struct InferredColumn {
    pub(super) name: String,
    pub(super) kind: Type,
    pub(super) time_format: Option<String>,
    /// Only some files or JSON records have the column.
    pub(super) is_optional: bool,
    /// A later value of this decimal column may be a version such as `1.10`.
    pub(super) may_be_version: bool,
    pub(super) example: String,
    /// The `format` that would read this integer column as a time.
    pub(super) epoch_format: Option<&'static str>,
}

/// Returns the values that are neither empty nor a null marker.
fn present_values(column: &SampledColumn) -> Vec<&str> {
    let values = column.values.iter().map(String::as_str);
    values.filter(|value| !value.is_empty() && !NULL_MARKERS.contains(value)).map(str::trim).collect()
}

pub(super) fn infer_schema(sample: &InputSample) -> InferredSchema {
    let mut schema = InferredSchema { warnings: sample.warnings.clone(), ..InferredSchema::default() };
    let mark = infer_decimal_mark(&sample.columns);
    for column in &sample.columns {
        let values = present_values(column);
        let mut inferred = InferredColumn {
            name: column.name.clone(),
            kind: Type::Text,
            time_format: None,
            is_optional: column.is_optional,
            example: format!("{:.40}", values.first().unwrap_or(&"")),
            may_be_version: false,
            epoch_format: None,
        };

        let versions = if column.kind == FieldKind::Untyped {
            detect_versions(&column.name, &values)
        } else {
            Versions::No
        };
        let is_bool = |value: &&str| matches!(*value, "true" | "True" | "TRUE" | "false" | "False" | "FALSE");
        let kind = match column.kind {
            FieldKind::Typed(kind)
                if values.is_empty() || matches!(kind, Type::Float | Type::Date | Type::Json) =>
            {
                Some(kind)
            }
            _ if values.is_empty() => None,
            FieldKind::JsonMixed => {
                let name = &column.name;
                schema.warnings.push(format!(
                    "`{name}` is json, because only some of its values are strings; as text, all become strings"
                ));
                Some(Type::Json)
            }
            FieldKind::Typed(kind)
                if kind.is_time() && values.iter().any(|value| parse_date_of_timestamp(value).is_none()) =>
            {
                let name = &column.name;
                schema.warnings.push(format!(
                    "`{name}` stays text, because it has times outside the years 0000 to 9999, or in Spark's legacy \
                     calendar"
                ));
                None
            }
            // The file's own precision counts, not that of the sample.
            FieldKind::Typed(Type::TimeMicros) => {
                schema.infer_time(&mut inferred, &values).and(Some(Type::TimeMicros))
            }
            FieldKind::Typed(Type::Time) | FieldKind::JsonString => schema.infer_time(&mut inferred, &values),
            FieldKind::Typed(kind) if values.iter().all(|value| kind.parse(value).is_some()) => Some(kind),
            FieldKind::Typed(_) => {
                let name = &column.name;
                schema.warnings.push(format!(
                    "`{name}` stays text, because it has too many digits for an int or a decimal; \
                     with type = \"float\" it is rounded"
                ));
                None
            }
            _ if values.iter().all(is_bool) => Some(Type::Bool),
            FieldKind::Number => DecimalMark::Point.infer_type(&values),
            // Text would put them in quotes.
            FieldKind::JsonLiteral => infer_json_number(&values).or(Some(Type::Json)),
            FieldKind::Untyped if let Versions::Likely(version) = versions => {
                let name = &column.name;
                schema.warnings.push(format!(
                    "`{name}` stays text, because {version} looks like a version; if it is a number, give it \
                     type = \"decimal\""
                ));
                Some(Type::Text)
            }
            FieldKind::Untyped => schema
                .infer_number(&column.name, &values, mark, sample.is_comma_separated)
                .or_else(|| schema.infer_time(&mut inferred, &values)),
        };

        if kind.is_none() && column.kind == FieldKind::Untyped {
            schema.warnings.extend(describe_outlier(&column.name, &values));
        }
        inferred.kind = kind.unwrap_or(Type::Text);
        if inferred.kind == Type::Int && !values.is_empty() {
            inferred.epoch_format = suggest_epoch_format(&column.name, &values);
        }
        inferred.may_be_version = inferred.kind == Type::Decimal && versions == Versions::Possible;
        schema.columns.push(inferred);
    }

    schema.infer_null_values(&sample.columns);
    schema
}

/// JSON has no codes among its numbers, so `1e5` is one too.
fn infer_json_number(values: &[&str]) -> Option<Type> {
    let signed: Vec<String> = values
        .iter()
        .map(|value| value.to_lowercase().replace('e', "e+").replace("++", "+").replace("+-", "-"))
        .collect();
    DecimalMark::Point.infer_type(&signed.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Explains why a column of mostly numbers, or mostly times, is text.
fn describe_outlier(name: &str, values: &[&str]) -> Option<String> {
    [(Type::Float, "number"), (Type::Time, "time")].into_iter().find_map(|(kind, noun)| {
        let outliers: Vec<_> = values.iter().filter(|value| kind.parse(value).is_none()).collect();
        if 2 * outliers.len() >= values.len() {
            return None;
        }

        let first = outliers.first()?;
        Some(format!("`{name}` stays text, because `{first:.40}` is not a {noun}"))
    })
}

/// Returns the mark that some column requires. The point wins if both are required.
fn infer_decimal_mark(columns: &[SampledColumn]) -> Option<DecimalMark> {
    let untyped = columns.iter().filter(|column| column.kind == FieldKind::Untyped).filter_map(|column| {
        Some(present_values(column))
            .filter(|values| !matches!(detect_versions(&column.name, values), Versions::Likely(_)))
    });
    let mut mark = None;
    for values in untyped.filter(|values| values.iter().any(|value| value.contains(['.', ',']))) {
        match (DecimalMark::Point.infer_type(&values), DecimalMark::Comma.infer_type(&values)) {
            (Some(_), None) => return Some(DecimalMark::Point),
            (None, Some(_)) => mark = Some(DecimalMark::Comma),
            _ => {}
        }
    }
    mark
}

impl InferredSchema {
    fn infer_number(
        &mut self,
        name: &str,
        values: &[&str],
        mark: Option<DecimalMark>,
        is_comma_separated: bool,
    ) -> Option<Type> {
        let kind = mark.unwrap_or(DecimalMark::Point).infer_type(values)?;
        let find = |characters: &[char]| values.iter().find(|value| value.contains(characters));
        let Some(example) = find(&['.', ',']) else { return Some(kind) };

        let Some(mark) = mark else {
            if is_comma_separated && find(&[',']).is_none() {
                self.warnings.push(format!("`{name}`: the point in {example} is read as a decimal point"));
                return Some(kind);
            }
            self.warnings.push(format!(
                "`{name}` stays text, because {example} may have a fraction or a thousands separator; give it a \
                 type, with `decimal_comma` or `thousands_separator` if needed"
            ));
            return None;
        };

        if mark == DecimalMark::Comma {
            self.keys.insert("decimal_comma = true".to_owned());
            if let Some(example) = find(&[',']) {
                self.warnings.push(format!("`{name}`: the comma in {example} is read as a decimal comma"));
            }
        }

        let separator = mark.thousands_separator();
        if let Some(example) = find(&[separator]) {
            self.keys.insert(format!("thousands_separator = \"{separator}\""));
            self.warnings
                .push(format!("`{name}`: the `{separator}` in {example} is read as a thousands separator"));
        }
        Some(kind)
    }

    fn infer_time(&mut self, column: &mut InferredColumn, values: &[&str]) -> Option<Type> {
        let InferredColumn { name, example, time_format, .. } = column;
        let spelling = infer_spelling(values)?;
        let kind = choose_time_type(&spelling, values);
        if let TimeSpelling::Ambiguous(first, second) = &spelling {
            let zone = if kind == Type::Date { "" } else { ", a `zone`," };
            self.warnings.push(format!(
                "`{name}` stays text, because {example} may start with the day or the month; give it \
                 type = \"{kind}\"{zone} and format = \"{first}\" or \"{second}\""
            ));
            return None;
        }

        if kind != Type::Date && !matches!(spelling, TimeSpelling::WithOffset) {
            self.keys.insert(
                "zone = \"UTC\"  # for times without an offset; or a name like \"Europe/Berlin\"".to_owned(),
            );
            self.warnings.push(format!(
                "`{name}` has no time zone and is read as UTC; change `zone` if it is local time"
            ));
        }
        if let TimeSpelling::Pattern(pattern) = spelling {
            *time_format = Some(pattern);
        }

        if values.iter().any(|value| is_finer_than_us(value)) {
            self.warnings.push(format!("`{name}` is truncated to microseconds; as text it keeps all digits"));
        }
        Some(kind)
    }

    /// Declares the markers that occur in typed columns. They then apply to text too, where `NA` may be Namibia.
    fn infer_null_values(&mut self, sampled: &[SampledColumn]) {
        let mut markers = vec![quote("")];
        for marker in NULL_MARKERS {
            let affected = self.columns.iter().zip(sampled);
            let has_marker = |kind: Type, value: &String| match kind {
                // Python's bare `NaN`, at any depth.
                Type::Json => replace_non_finite(value, |word| word != marker).is_err(),
                _ => value == marker,
            };
            let affected: Vec<_> = affected
                .filter(|(column, raw)| raw.values.iter().any(|value| has_marker(column.kind, value)))
                .collect();
            if affected.iter().all(|(column, _)| column.kind == Type::Text) {
                continue;
            }

            markers.push(quote(marker));
            let names: Vec<&str> = affected.iter().map(|(column, _)| column.name.as_str()).collect();
            self.warnings
                .push(format!("`{marker}` is read as null in `{}`; see `null_values`", names.join("`, `")));
        }

        if markers.len() > 1 {
            self.keys.insert(format!("null_values = [{}]", markers.join(", ")));
        }
    }
}

/// Returns whether the names of these columns look like a record: above numbers and times, each is one too.
pub(super) fn are_names_data(columns: &[SampledColumn]) -> bool {
    let is_typed = |values: &[&str]| {
        let is_number =
            [DecimalMark::Point, DecimalMark::Comma].iter().any(|mark| mark.infer_type(values).is_some());
        !values.is_empty() && (is_number || infer_spelling(values).is_some())
    };

    let named = columns
        .iter()
        .filter(|column| !column.name.is_empty() && !NULL_MARKERS.contains(&column.name.as_str()));
    let mut typed = named.filter(|column| is_typed(&present_values(column))).peekable();
    typed.peek().is_some() && typed.all(|column| is_typed(&[&column.name]))
}
