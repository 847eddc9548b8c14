//! Functions of JSON values and of arrays, which are JSON too. Each `json_` function is also known as `jsonb_`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::Implementation::{Lenient, Resolved, Strict, Syntax};
use super::{Arguments, Call, Function, Outcome, Prepared, boolean, check_length, int, invalid, json, text};
use crate::language::job::Rules;
use crate::language::job::expr::EvalError;
use crate::language::job::expr::cast::Conversion;
use crate::language::job::expr::datum::Datum;
use crate::language::job::expr::json::{self as parts, Comparer, Parts};
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::typed::TypedTerm;
use crate::language::value::{Type, Value, write_json_string};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["->"],
        signatures: &["json, text -> json", "json, int -> json"],
        description: "A member, or an element from 0 on. A negative index counts from the end. Null if \
                      there is none.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb -> 'a'"#, r#"{"b":[10,20]}"#),
        implementation: Strict(|args| to_result(args, find_child(args))),
    },
    Function {
        names: &["->>"],
        signatures: &["json, text -> text", "json, int -> text"],
        description: "The same as text: a string without its quotes.",
        example: (r#"'{"a": "x"}'::jsonb ->> 'a'"#, "x"),
        implementation: Strict(|args| to_result(args, find_child(args))),
    },
    Function {
        names: &["[]"],
        signatures: &["j[key]", "j[index]"],
        description: "Like `->`. In SQL, the elements of [an SQL array](expressions.md#json-and-arrays) \
                      count from 1.",
        example: (r#"('{"a": {"b": [10, 20]}}'::jsonb)['a']['b'][0]"#, "10"),
        implementation: Syntax,
    },
    Function {
        names: &["#>"],
        signatures: &["json, array -> json"],
        description: "The value at a path of keys and indexes.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb #> '{a,b}'"#, "[10,20]"),
        implementation: Strict(follow_array),
    },
    Function {
        names: &["#>>"],
        signatures: &["json, array -> text"],
        description: "The same as text.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb #>> '{a,b,1}'"#, "20"),
        implementation: Strict(follow_array),
    },
    Function {
        names: &["json_extract_path"],
        signatures: &["json, text[, …] -> json"],
        description: "Like `#>`.",
        example: (r#"json_extract_path('{"a": [1]}', 'a')"#, "[1]"),
        implementation: Strict(follow_arguments),
    },
    Function {
        names: &["json_extract_path_text"],
        signatures: &["json, text[, …] -> text"],
        description: "Like `#>>`.",
        example: (r#"json_extract_path_text('{"a": [1]}', 'a', '0')"#, "1"),
        implementation: Strict(follow_arguments),
    },
    Function {
        names: &["?"],
        signatures: &["json, text -> bool"],
        description: "Whether an object has this key, or an array this string.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb ? 'a'"#, "true"),
        implementation: Strict(|args| boolean(list_names(args.text(0)).any(|name| name == args.text(1)))),
    },
    Function {
        names: &["?|"],
        signatures: &["json, array -> bool"],
        description: "Whether it has one of them.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb ?| ARRAY['a', 'c']"#, "true"),
        implementation: Strict(|args| boolean(test_names(args)?.contains(&true))),
    },
    Function {
        names: &["?&"],
        signatures: &["json, array -> bool"],
        description: "Whether it has all of them.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb ?& ARRAY['a', 'c']"#, "false"),
        implementation: Strict(|args| boolean(!test_names(args)?.contains(&false))),
    },
    Function {
        names: &["@>"],
        signatures: &["json, json -> bool"],
        description: "Whether the first value has all the members and elements of the second.",
        example: (r#"'{"a": {"b": [10, 20]}}'::jsonb @> '{"a": {"b": [20]}}'"#, "true"),
        implementation: Strict(|args| boolean(Comparer::new().contains(args.text(0), args.text(1), 0)?)),
    },
    Function {
        names: &["<@"],
        signatures: &["json, json -> bool"],
        description: "The reverse.",
        example: ("'[1]'::jsonb <@ '[1, 2]'", "true"),
        implementation: Strict(|args| boolean(Comparer::new().contains(args.text(1), args.text(0), 0)?)),
    },
    Function {
        names: &["||"],
        signatures: &["json, json -> json"],
        description: "Merges two objects, of which the second wins, or joins arrays.",
        example: (r#"'{"a": 1}'::jsonb || '{"b": 2}'::jsonb"#, r#"{"a":1,"b":2}"#),
        implementation: Strict(merge),
    },
    Function {
        names: &["-"],
        signatures: &["json, text -> json", "json, int -> json"],
        description: "Without a member, a string, or the element at an index.",
        example: (r#"'{"a": 1, "b": 2}'::jsonb - 'a'"#, r#"{"b":2}"#),
        implementation: Strict(remove),
    },
    Function {
        names: &["json_typeof"],
        signatures: &["json -> text"],
        description: "`object`, `array`, `string`, `number`, `boolean` or `null`.",
        example: ("json_typeof('[1]')", "array"),
        implementation: Strict(name_type),
    },
    Function {
        names: &["json_array_length", "cardinality"],
        signatures: &["array -> int"],
        description: "The number of elements.",
        example: ("json_array_length('[1, 2]')", "2"),
        implementation: Strict(|args| int(list_elements(args.text(0))?.count())),
    },
    Function {
        names: &["array_length"],
        signatures: &["array, int -> int"],
        description: "The same for dimension 1, but null if there are none.",
        example: ("array_length(ARRAY[1, 2], 1)", "2"),
        implementation: Strict(|args| match list_elements(args.text(0))?.count() {
            count if count > 0 && args.int(1)? == 1 => int(count),
            _ => Ok(Datum::NULL),
        }),
    },
    Function {
        names: &["json_keys"],
        signatures: &["json -> array"],
        description: "The keys of an object.",
        example: (r#"json_keys('{"a": 1, "b": 2}')"#, r#"["a","b"]"#),
        implementation: Strict(|args| match parts::members(args.text(0)) {
            Some(members) => json(parts::build_array(&members.map(|(key, _)| key).collect::<Vec<_>>())),
            None => invalid("a JSON value is not an object"),
        }),
    },
    Function {
        names: &["json_entries"],
        signatures: &["json -> array"],
        description: "The members of an object, each as an object with `key` and `value`.",
        example: (r#"json_entries('{"a": 1}')"#, r#"[{"key":"a","value":1}]"#),
        implementation: Strict(list_entries),
    },
    Function {
        names: &["to_json"],
        signatures: &["value -> json"],
        description: "A value as JSON. Text becomes a string.",
        example: ("to_json('a')", r#""a""#),
        implementation: Strict(|args| {
            let mut written = String::new();
            args.values[0].write_json(&mut written);
            json(written)
        }),
    },
    Function {
        names: &["json_build_object"],
        signatures: &["[value, value, …] -> json"],
        description: "An object of keys and values in turn.",
        example: ("json_build_object('a', 1, 'b', NULL)", r#"{"a":1,"b":null}"#),
        implementation: Resolved(resolve_object),
    },
    Function {
        names: &["json_build_array"],
        signatures: &["[value, …] -> json"],
        description: "An array of the values.",
        example: ("json_build_array(1, 'a')", r#"[1,"a"]"#),
        implementation: Lenient(build_array),
    },
    Function {
        names: &["ARRAY"],
        signatures: &["ARRAY[a, …]"],
        description: "The same.",
        example: ("ARRAY[1, 2]", "[1,2]"),
        implementation: Syntax,
    },
    Function {
        names: &["array_element"],
        signatures: &["array, int -> json"],
        description: "An element from 1 on.",
        example: ("array_element('[10, 20]', 1)", "10"),
        implementation: Strict(|args| match args.int(1)? {
            ..1 => Ok(Datum::NULL),
            position => to_result(args, parts::find_element(args.text(0), position - 1)),
        }),
    },
    Function {
        names: &["array_contains"],
        signatures: &["array, value -> bool"],
        description: "`value = ANY(array)`. The elements are cast to the type of the value.",
        example: ("array_contains('[1, 2]', 2)", "true"),
        implementation: Resolved(resolve_contains),
    },
    Function {
        names: &["string_to_array"],
        signatures: &["text, text[, text] -> array"],
        description: "The parts between separators, of which those equal to the third text are null.",
        example: ("string_to_array('a,,b', ',')", r#"["a","","b"]"#),
        implementation: Lenient(split),
    },
    Function {
        names: &["array_to_string"],
        signatures: &["array, text[, text] -> text"],
        description: "Joins the elements. Nulls are skipped, or written as the third argument.",
        example: ("array_to_string(ARRAY[1, NULL, 2], '-')", "1-2"),
        implementation: Lenient(join),
    },
    Function {
        names: &["unnest", "json_array_elements_text"],
        signatures: &["unnest(array)", "json_array_elements_text(array)"],
        description: "[A row for each element](expressions.md#unnesting), as text.",
        example: ("unnest(ARRAY['a', 'b'])", "a; b"),
        implementation: Syntax,
    },
    Function {
        names: &["json_array_elements"],
        signatures: &["json_array_elements(array)"],
        description: "The same as JSON.",
        example: (r#"json_array_elements('[{"n": 1}, {"n": 2}]') ->> 'n'"#, "1; 2"),
        implementation: Syntax,
    },
    Function {
        names: &["json_object_keys"],
        signatures: &["json_object_keys(json)"],
        description: "A row for each key.",
        example: (r#"json_object_keys('{"a": 1, "b": 2}')"#, "a; b"),
        implementation: Syntax,
    },
    Function {
        names: &["json_each", "json_each_text"],
        signatures: &["json_each(json)", "json_each_text(json)"],
        description: "In `FROM`, a row with `key` and `value` for each member. The value is JSON, or text.",
        example: (r#"SELECT key, value FROM source, json_each_text('{"a": "x"}')"#, "a | x"),
        implementation: Syntax,
    },
    Function {
        names: &["string_to_table", "regexp_split_to_table"],
        signatures: &["string_to_table(text, text)", "regexp_split_to_table(text, pattern)"],
        description: "A row for each part.",
        example: ("string_to_table('a,b', ',')", "a; b"),
        implementation: Syntax,
    },
];

/// Returns a term whose values are equal if those of `value` mean the same.
pub(in crate::language::job::expr) fn normalize_json(value: TypedTerm) -> TypedTerm {
    let call = Call {
        name: "json_normalize",
        arguments: vec![value],
        kind: Type::Json,
        rules: Rules::default(),
        prepared: Prepared::Nothing,
    };
    call.build(|args| json(Comparer::new().normalize(args.text(0), 0)?), true)
}

pub(super) fn build_text_array(elements: &mut dyn Iterator<Item = Option<&str>>) -> Outcome {
    let mut array = String::from("[");
    for (index, element) in elements.enumerate() {
        if index > 0 {
            array.push(',');
        }
        match element {
            Some(element) => write_json_string(element, &mut array),
            None => array.push_str("null"),
        }
        check_length(array.len())?;
    }
    json(array + "]")
}

fn list_elements(array: &str) -> Result<Parts<'_>, EvalError> {
    parts::elements(array).ok_or(EvalError::Invalid("a JSON value is not an array"))
}

/// Returns a part of a value as the call's type, which is JSON or text.
fn to_result(args: &Arguments<'_>, part: Option<&str>) -> Outcome {
    match part {
        None => Ok(Datum::NULL),
        Some(part) if args.builtin.kind == Type::Json => Ok(Value::Json(part.to_owned()).into()),
        Some(part) => parts::to_text(part).map(Datum::from),
    }
}

fn find_child<'a>(args: &'a Arguments<'_>) -> Option<&'a str> {
    match args.value(1) {
        Value::Text(key) => parts::find_member(args.text(0), key),
        _ => parts::find_element(args.text(0), args.int(1).ok()?),
    }
}

fn follow_array(args: &Arguments<'_>) -> Outcome {
    // Each step reads the rest of the value.
    const MAX_STEPS: usize = 64;
    let mut steps = list_elements(args.text(1))?;
    if steps.clone().nth(MAX_STEPS).is_some() {
        return invalid("a JSON path has more than 64 steps");
    }

    let found = steps.try_fold(args.text(0), |json, step| match parts::to_text(step) {
        Ok(Value::Text(step)) => parts::find_step(json, &step),
        _ => None,
    });
    to_result(args, found)
}

fn follow_arguments(args: &Arguments<'_>) -> Outcome {
    let found =
        (1..args.values.len()).try_fold(args.text(0), |json, at| parts::find_step(json, args.text(at)));
    to_result(args, found)
}

/// Returns the keys of an object, the strings of an array, or a string itself.
fn list_names(json: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let keys = parts::members(json).into_iter().flatten().map(|(key, _)| key);
    keys.chain(parts::elements(json).into_iter().flatten()).chain([json]).filter_map(parts::unquote)
}

/// Returns for each string of the second argument whether it is among the names of the first.
fn test_names(args: &Arguments<'_>) -> Result<Vec<bool>, EvalError> {
    let mut names: Vec<_> = list_names(args.text(0)).collect();
    names.sort_unstable();

    let wanted = list_elements(args.text(1))?.filter_map(parts::unquote);
    Ok(wanted.map(|name| names.binary_search(&name).is_ok()).collect())
}

fn list_entries(args: &Arguments<'_>) -> Outcome {
    let Some(members) = parts::members(args.text(0)) else { return invalid("a JSON value is not an object") };
    let mut entries = String::from("[");
    for (index, (key, value)) in members.enumerate() {
        entries.extend([if index > 0 { "," } else { "" }, r#"{"key":"#, key, r#","value":"#, value, "}"]);
        check_length(entries.len())?;
    }
    json(entries + "]")
}

fn merge(args: &Arguments<'_>) -> Outcome {
    let Some((left, right)) = parts::members(args.text(0)).zip(parts::members(args.text(1))) else {
        let mut elements = Vec::new();
        for side in [args.text(0), args.text(1)] {
            match parts::elements(side) {
                Some(own) => elements.extend(own),
                None => elements.push(side),
            }
        }
        return json(parts::build_array(&elements));
    };

    let mut members = Vec::new();
    let mut positions = BTreeMap::new();
    for (key, value) in left.chain(right) {
        let position = *positions.entry(parts::unquote(key).unwrap_or(key.into())).or_insert(members.len());
        match members.get_mut(position) {
            Some(member) => *member = (key, value),
            None => members.push((key, value)),
        }
    }
    json(parts::build_object(&members))
}

fn remove(args: &Arguments<'_>) -> Outcome {
    if let (Some(members), Value::Text(key)) = (parts::members(args.text(0)), args.value(1)) {
        let kept: Vec<_> = members.filter(|(name, _)| !parts::is_string(name, key)).collect();
        return json(parts::build_object(&kept));
    }

    let mut elements: Vec<&str> = list_elements(args.text(0))?.collect();
    if let Value::Text(string) = args.value(1) {
        elements.retain(|element| !parts::is_string(element, string));
    } else {
        let index = args.int(1)?;
        let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
        let index = if index < 0 { elements.len().checked_sub(distance) } else { Some(distance) };
        if let Some(index) = index.filter(|index| *index < elements.len()) {
            elements.remove(index);
        }
    }
    json(parts::build_array(&elements))
}

fn name_type(args: &Arguments<'_>) -> Outcome {
    text(match args.text(0).bytes().next() {
        Some(b'{') => "object",
        Some(b'[') => "array",
        Some(b'"') => "string",
        Some(b't' | b'f') => "boolean",
        Some(b'n') => "null",
        _ => "number",
    })
}

fn resolve_object(call: Call) -> Result<TypedTerm, ParseError> {
    if !call.arguments.len().is_multiple_of(2) {
        return Err(ParseError("`json_build_object` needs a value for each key".to_owned()));
    }

    call.lenient(|args| {
        let mut object = String::from("{");
        for (index, member) in args.values.chunks_exact(2).enumerate() {
            if member[0].is_null() {
                return invalid("a key of `json_build_object` is null");
            }
            if index > 0 {
                object.push(',');
            }
            write_json_string(&member[0].to_text(), &mut object);
            object.push(':');
            member[1].write_json(&mut object);
            check_length(object.len())?;
        }
        json(object + "}")
    })
}

fn build_array(args: &Arguments<'_>) -> Outcome {
    let mut array = String::from("[");
    for (index, element) in args.values.iter().enumerate() {
        if index > 0 {
            array.push(',');
        }
        element.write_json(&mut array);
        check_length(array.len())?;
    }
    json(array + "]")
}

fn resolve_contains(call: Call) -> Result<TypedTerm, ParseError> {
    let kind = match call.type_of(1) {
        Some(Type::Json) => return Err(ParseError("to find JSON in an array, use `@>`".to_owned())),
        // No element may be rounded to the value.
        Some(Type::Int) => Type::Decimal,
        Some(Type::Time) => Type::TimeMicros,
        kind => kind.unwrap_or(Type::Text),
    };
    Call { prepared: Prepared::Type(kind), ..call }.lenient(contains)
}

fn contains(args: &Arguments<'_>) -> Outcome {
    let Prepared::Type(kind) = &args.builtin.prepared else { return Ok(Datum::NULL) };
    let Value::Json(array) = args.value(0) else { return Ok(Datum::NULL) };

    let conversion = Conversion::new(Type::Json, *kind, None);
    let mut is_unknown = false;
    for element in list_elements(array)? {
        match conversion.apply_to_json(element)?.compare(&args.values[1]) {
            Some(ordering) if ordering.is_eq() => return boolean(true),
            ordering => is_unknown |= ordering.is_none(),
        }
    }
    if is_unknown { Ok(Datum::NULL) } else { boolean(false) }
}

fn split(args: &Arguments<'_>) -> Outcome {
    let Value::Text(source) = args.value(0) else { return Ok(Datum::NULL) };
    let to_element = |part| Some(part).filter(|part| args.value(2).is_null() || *part != args.text(2));
    match args.value(1) {
        _ if source.is_empty() => json("[]"),
        Value::Text(separator) if separator.is_empty() => {
            build_text_array(&mut [to_element(source.as_str())].into_iter())
        }
        Value::Text(separator) => build_text_array(&mut source.split(separator.as_str()).map(to_element)),
        _ => build_text_array(&mut source.split_inclusive(|_: char| true).map(to_element)),
    }
}

fn join(args: &Arguments<'_>) -> Outcome {
    if args.values[..2].iter().any(Datum::is_null) {
        return Ok(Datum::NULL);
    }

    let mut joined = String::new();
    let mut separator = "";
    for element in list_elements(args.text(0))? {
        let element = parts::to_text(element)?;
        if let Value::Text(element) = if element.is_null() { args.value(2) } else { &element } {
            joined.extend([separator, element.as_str()]);
            check_length(joined.len())?;
            separator = args.text(1);
        }
    }
    text(joined)
}
