//! Text functions. Positions count Unicode code points from 1, and a result's length is checked before it is built.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter;

use super::Implementation::{Lenient, Resolved, Strict, Syntax};
use super::{Arguments, Call, Function, Outcome, check_length, int, invalid, patterns, text};
use crate::language::job::expr::EvalError;
use crate::language::job::expr::datum::Datum;
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::scalar_functions::{ScalarFunction, count_chars};
use crate::language::job::expr::typed::TypedTerm;
use crate::language::value::Type;
use crate::language::value::number::split_digits;

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["||"],
        signatures: &["a || b"],
        description: "Joins the text of both values. Null if one is null. Two `json` values are merged.",
        example: ("'a' || 1", "a1"),
        implementation: Syntax,
    },
    Function {
        names: &["concat"],
        signatures: &["value[, …] -> text"],
        description: "Joins the text of the values. Nulls are skipped.",
        example: ("concat('a', NULL, 1)", "a1"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Concat { skips_nulls: true })),
    },
    Function {
        names: &["concat_ws"],
        signatures: &["text, value[, …] -> text"],
        description: "Like `concat`, with the first argument as a separator.",
        example: ("concat_ws('/', 'a', NULL, 1)", "a/1"),
        implementation: Lenient(concat_ws),
    },
    Function {
        names: &["format"],
        signatures: &["text[, value, …] -> text"],
        description: "Fills in `%s`, `%L` as an SQL literal and `%I` as an SQL name. These may have a \
                      position and a width, as in `%2$-8s`.",
        example: ("format('%s has %3s', 'a', 42)", "a has  42"),
        implementation: Lenient(format),
    },
    Function {
        names: &["quote_literal"],
        signatures: &["value -> text"],
        description: "As an SQL literal.",
        example: ("quote_literal('it''s')", "'it''s'"),
        implementation: Strict(|args| text(quote_literal(&args.values[0].to_text()))),
    },
    Function {
        names: &["quote_nullable"],
        signatures: &["value -> text"],
        description: "The same, but `NULL` for null.",
        example: ("quote_nullable(NULL)", "NULL"),
        implementation: Lenient(|args| match &args.values[0] {
            value if value.is_null() => text("NULL"),
            value => text(quote_literal(&value.to_text())),
        }),
    },
    Function {
        names: &["quote_ident"],
        signatures: &["text -> text"],
        description: "As an SQL name.",
        example: ("quote_ident('Order ID')", r#""Order ID""#),
        implementation: Strict(|args| text(quote_identifier(args.text(0)))),
    },
    Function {
        names: &["length", "char_length", "character_length"],
        signatures: &["text -> int"],
        description: "The number of characters.",
        example: ("length('Köln')", "4"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Length)),
    },
    Function {
        names: &["octet_length"],
        signatures: &["text -> int"],
        description: "The number of bytes in UTF-8.",
        example: ("octet_length('Köln')", "5"),
        implementation: Strict(|args| int(args.text(0).len())),
    },
    Function {
        names: &["bit_length"],
        signatures: &["text -> int"],
        description: "The number of bits in UTF-8.",
        example: ("bit_length('a')", "8"),
        implementation: Strict(|args| int(args.text(0).len() * 8)),
    },
    Function {
        names: &["lower"],
        signatures: &["text -> text"],
        description: "In lower case.",
        example: ("lower('KÖLN')", "köln"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Lower)),
    },
    Function {
        names: &["upper"],
        signatures: &["text -> text"],
        description: "In upper case.",
        example: ("upper('Köln')", "KÖLN"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Upper)),
    },
    Function {
        names: &["initcap"],
        signatures: &["text -> text"],
        description: "Each run of letters and digits with only its first in upper case.",
        example: ("initcap('new YORK')", "New York"),
        implementation: Strict(initcap),
    },
    Function {
        names: &["trim", "btrim"],
        signatures: &["text[, text] -> text"],
        description: "Without spaces, or those characters, at both ends. In SQL also `trim(BOTH c FROM s)`.",
        example: ("trim('xxaxx', 'x')", "a"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Trim { start: true, end: true })),
    },
    Function {
        names: &["ltrim"],
        signatures: &["text[, text] -> text"],
        description: "The same at the start.",
        example: ("ltrim('007', '0')", "7"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Trim { start: true, end: false })),
    },
    Function {
        names: &["rtrim"],
        signatures: &["text[, text] -> text"],
        description: "The same at the end.",
        example: ("rtrim('a//', '/')", "a"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Trim { start: false, end: true })),
    },
    Function {
        names: &["lpad"],
        signatures: &["text, int[, text] -> text"],
        description: "Filled on the left, or cut, to that length.",
        example: ("lpad('7', 3, '0')", "007"),
        implementation: Strict(|args| {
            let (kept, fill) = pad(args)?;
            text(fill + kept)
        }),
    },
    Function {
        names: &["rpad"],
        signatures: &["text, int[, text] -> text"],
        description: "Filled on the right, or cut, to that length.",
        example: ("rpad('a', 4, 'xy')", "axyx"),
        implementation: Strict(|args| {
            let (kept, fill) = pad(args)?;
            text([kept, fill.as_str()].concat())
        }),
    },
    Function {
        names: &["left"],
        signatures: &["text, int -> text"],
        description: "The first n characters, or all but the last -n.",
        example: ("left('Köln', 2)", "Kö"),
        implementation: Strict(|args| text(split_at(args.text(0), args.int(1)?).0)),
    },
    Function {
        names: &["right"],
        signatures: &["text, int -> text"],
        description: "The last n characters, or all but the first -n.",
        example: ("right('Köln', 2)", "ln"),
        implementation: Strict(|args| match args.int(1)? {
            0 => text(""),
            count => text(split_at(args.text(0), count.saturating_neg()).1),
        }),
    },
    Function {
        names: &["substring", "substr"],
        signatures: &["text, int[, int] -> text", "text, pattern -> text"],
        description: "From a position, for a length; a negative position counts from the end. Or the first \
                      match of a pattern, or of its first group. In SQL also with `FROM` and `FOR`.",
        example: ("substring('Thomas' FROM 2 FOR 3)", "hom"),
        implementation: Resolved(resolve_substring),
    },
    Function {
        names: &["strpos", "position"],
        signatures: &["text, text -> int"],
        description: "Where the second text starts in the first, or 0. `position` is written `position(b \
                      IN a)`.",
        example: ("strpos('high', 'ig')", "2"),
        implementation: Strict(|args| {
            let text = args.text(0);
            int(text.find(args.text(1)).map_or(0, |start| count_chars(&text[..start]) + 1))
        }),
    },
    Function {
        names: &["starts_with", "^@"],
        signatures: &["text, text -> bool"],
        description: "Whether the first text starts with the second.",
        example: ("starts_with('alphabet', 'alph')", "true"),
        implementation: Resolved(|call| call.finish(ScalarFunction::StartsWith)),
    },
    Function {
        names: &["ends_with"],
        signatures: &["text, text -> bool"],
        description: "Whether it ends with the second.",
        example: ("ends_with('a.csv', '.csv')", "true"),
        implementation: Resolved(|call| call.finish(ScalarFunction::EndsWith)),
    },
    Function {
        names: &["contains"],
        signatures: &["text, text -> bool"],
        description: "Whether it has the second.",
        example: ("contains('abc', 'b')", "true"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Contains)),
    },
    Function {
        names: &["replace"],
        signatures: &["text, text, text -> text"],
        description: "With each occurrence of the second text replaced by the third.",
        example: ("replace('a-b-c', '-', '+')", "a+b+c"),
        implementation: Resolved(|call| call.finish(ScalarFunction::Replace)),
    },
    Function {
        names: &["translate"],
        signatures: &["text, text, text -> text"],
        description: "With each character of the second text replaced by that of the third, or removed.",
        example: ("translate('12345', '143', 'ax')", "a2x5"),
        implementation: Strict(translate),
    },
    Function {
        names: &["overlay"],
        signatures: &["text, text, int[, int] -> text"],
        description: "With the second text in place of the part at a position, of a length. In SQL also \
                      with `PLACING`, `FROM` and `FOR`.",
        example: ("overlay('Txxxxas' PLACING 'hom' FROM 2 FOR 4)", "Thomas"),
        implementation: Strict(overlay),
    },
    Function {
        names: &["split_part"],
        signatures: &["text, text, int -> text"],
        description: "The nth part between separators. A negative n counts from the end.",
        example: ("split_part('a/b/c', '/', -1)", "c"),
        implementation: Resolved(|call| call.finish(ScalarFunction::SplitPart)),
    },
    Function {
        names: &["repeat"],
        signatures: &["text, int -> text"],
        description: "That many times.",
        example: ("repeat('ab', 2)", "abab"),
        implementation: Strict(|args| {
            let count = to_count(args.int(1)?);
            check_length(args.text(0).len().saturating_mul(count))?;
            text(args.text(0).repeat(count))
        }),
    },
    Function {
        names: &["reverse"],
        signatures: &["text -> text"],
        description: "From the last character to the first.",
        example: ("reverse('Köln')", "nlöK"),
        implementation: Strict(|args| text(args.text(0).chars().rev().collect::<String>())),
    },
    Function {
        names: &["ascii"],
        signatures: &["text -> int"],
        description: "The code point of the first character, or 0.",
        example: ("ascii('ö')", "246"),
        implementation: Strict(|args| int(args.text(0).chars().next().map_or(0, u32::from))),
    },
    Function {
        names: &["chr"],
        signatures: &["int -> text"],
        description: "The character with this code point.",
        example: ("chr(246)", "ö"),
        implementation: Strict(|args| match u32::try_from(args.int(0)?).ok().and_then(char::from_u32) {
            Some('\0') | None => invalid("`chr` needs the code point of a character"),
            Some(character) => text(character),
        }),
    },
];

fn resolve_substring(call: Call) -> Result<TypedTerm, ParseError> {
    if call.type_of(1) == Some(Type::Text) {
        return Call { name: "substring_match", ..call }.strict(patterns::find_substring);
    }
    call.finish(ScalarFunction::Substring)
}

/// A negative number counts as 0.
fn to_count(number: i64) -> usize {
    usize::try_from(number).unwrap_or_default()
}

/// Splits after `count` characters, or that many before the end if it is negative.
pub(super) fn split_at(text: &str, count: i64) -> (&str, &str) {
    let count = if count < 0 { count_chars(text) + count } else { count };
    text.split_at(text.char_indices().nth(to_count(count)).map_or(text.len(), |(at, _)| at))
}

fn concat_ws(args: &Arguments<'_>) -> Outcome {
    if args.values[0].is_null() {
        return Ok(Datum::NULL);
    }

    let mut joined = String::new();
    let mut separator = "";
    for value in args.values[1..].iter().filter(|value| !value.is_null()) {
        joined.push_str(separator);
        value.write_text(&mut joined);
        check_length(joined.len())?;
        separator = args.text(0);
    }
    text(joined)
}

fn format(args: &Arguments<'_>) -> Outcome {
    if args.values[0].is_null() {
        return Ok(Datum::NULL);
    }

    let mut formatted = String::new();
    let mut position = 0;
    let mut rest = args.text(0);
    while let Some((before, specifier)) = rest.split_once('%') {
        formatted.push_str(before);
        rest = match specifier.strip_prefix('%') {
            Some(after) => {
                formatted.push('%');
                after
            }
            None => format_argument(args, specifier, &mut position, &mut formatted)?,
        };
    }
    text(formatted + rest)
}

/// Appends the argument that `specifier` asks for, and returns the text after it. `position` is that of the last one.
fn format_argument<'s>(
    args: &Arguments<'_>,
    mut specifier: &'s str,
    position: &mut usize,
    out: &mut String,
) -> Result<&'s str, EvalError> {
    *position += 1;
    let (digits, after) = split_digits(specifier);
    if let Some(after) = after.strip_prefix('$') {
        *position = digits.parse().unwrap_or(0);
        specifier = after;
    }
    let Some(value) = position.checked_sub(1).and_then(|index| args.values[1..].get(index)) else {
        return invalid("`format` has too few arguments");
    };

    let (width, after) = split_digits(specifier.trim_start_matches('-'));
    let piece = match after.chars().next() {
        Some('s') => value.to_text(),
        Some('L') if value.is_null() => Cow::Borrowed("NULL"),
        Some('L') => Cow::Owned(quote_literal(&value.to_text())),
        Some('I') if value.is_null() => return invalid("`format` cannot write null as a name"),
        Some('I') => Cow::Owned(quote_identifier(&value.to_text())),
        _ => return invalid("`format` knows only %s, %L, %I and %%"),
    };

    let width = if width.is_empty() { 0 } else { width.parse().unwrap_or(usize::MAX) };
    let spaces = width.saturating_sub(piece.chars().count());
    check_length(spaces.saturating_add(out.len() + piece.len()))?;
    let spaces = " ".repeat(spaces);
    out.extend(if specifier.starts_with('-') { [&*piece, &*spaces] } else { [&*spaces, &*piece] });
    Ok(&after[1..])
}

fn quote_literal(text: &str) -> String {
    let prefix = if text.contains('\\') { "E" } else { "" };
    format!("{prefix}'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

fn quote_identifier(name: &str) -> String {
    let is_plain = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
        && !is_reserved(name);
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

fn is_reserved(name: &str) -> bool {
    let words = "all and any array as asc both case cast check column create default desc distinct do else end false \
                 for from full grant group having in inner into is join left like limit not null offset on only or \
                 order outer right select table then to true union unique user using when where window with";
    words.split(' ').any(|word| word == name)
}

fn initcap(args: &Arguments<'_>) -> Outcome {
    let mut capitalized = String::new();
    let mut is_in_word = false;
    for character in args.text(0).chars() {
        if is_in_word {
            capitalized.extend(character.to_lowercase());
        } else {
            capitalized.extend(character.to_uppercase());
        }
        is_in_word = character.is_alphanumeric();
    }
    text(capitalized)
}

/// Returns what is kept of the text, and the filling.
fn pad<'a>(args: &'a Arguments<'_>) -> Result<(&'a str, String), EvalError> {
    let length = args.int(1)?.max(0);
    let kept = split_at(args.text(0), length).0;
    let missing = to_count(length - count_chars(kept));
    check_length(missing)?;

    let fill = if args.has(2) { args.text(2) } else { " " };
    Ok((kept, fill.chars().cycle().take(missing).collect()))
}

fn translate(args: &Arguments<'_>) -> Outcome {
    let mut replacements = BTreeMap::new();
    for (from, to) in args.text(1).chars().zip(args.text(2).chars().map(Some).chain(iter::repeat(None))) {
        replacements.entry(from).or_insert(to);
    }

    let replace = |character| replacements.get(&character).copied().unwrap_or(Some(character));
    text(args.text(0).chars().filter_map(replace).collect::<String>())
}

fn overlay(args: &Arguments<'_>) -> Outcome {
    let before = args.int(2)?.saturating_sub(1);
    if before < 0 {
        return invalid("`overlay` needs a position from 1 on");
    }

    let skipped = before.saturating_add(args.int_or(3, count_chars(args.text(1)))?).max(0);
    text([split_at(args.text(0), before).0, args.text(1), split_at(args.text(0), skipped).1].concat())
}
