//! Hashes and encodings. There is no binary type: bytes are those of a text in UTF-8, and hashes are in hexadecimal.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::Implementation::{Resolved, Strict};
use super::{Arguments, Call, Function, Outcome, invalid, text};
use crate::language::job::expr::parser::ParseError;
use crate::language::job::expr::scalar_functions::ScalarFunction;
use crate::language::job::expr::term::Term;
use crate::language::job::expr::typed::TypedTerm;

/// PostgreSQL breaks Base64 into lines of 76 characters, which stand for this many bytes.
const BASE64_LINE_BYTES: usize = 57;

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        names: &["md5"],
        signatures: &["text -> text"],
        description: "The MD5 hash of the UTF-8 bytes, in hexadecimal.",
        example: ("left(md5('abc'), 8)", "90015098"),
        implementation: Strict(|args| text(hex::encode(<md5::Md5 as md5::Digest>::digest(args.text(0))))),
    },
    Function {
        names: &["sha256"],
        signatures: &["text -> text"],
        description: "The SHA-256 hash of the UTF-8 bytes, in hexadecimal.",
        example: ("left(sha256('abc'), 8)", "ba7816bf"),
        implementation: Strict(|args| {
            text(hex::encode(<sha2::Sha256 as sha2::Digest>::digest(args.text(0))))
        }),
    },
    Function {
        names: &["sha512"],
        signatures: &["text -> text"],
        description: "The SHA-512 hash of the UTF-8 bytes, in hexadecimal.",
        example: ("left(sha512('abc'), 8)", "ddaf35a1"),
        implementation: Strict(|args| {
            text(hex::encode(<sha2::Sha512 as sha2::Digest>::digest(args.text(0))))
        }),
    },
    Function {
        names: &["to_hex"],
        signatures: &["int -> text"],
        description: "The 64 bits in hexadecimal.",
        example: ("to_hex(255)", "ff"),
        implementation: Strict(|args| text(format!("{:x}", args.int(0)?))),
    },
    Function {
        names: &["encode"],
        signatures: &["text, 'encoding' -> text"],
        description: "The bytes of a text, or of a call of `sha256` or `sha512`, in `hex` or `base64`.",
        example: ("encode('abc'::bytea, 'base64')", "YWJj"),
        implementation: Resolved(resolve_encode),
    },
    Function {
        names: &["decode"],
        signatures: &["text, 'encoding' -> text"],
        description: "The reverse of `encode`. The bytes must be UTF-8.",
        example: ("decode('YWJj', 'base64')", "abc"),
        implementation: Resolved(|call| check_encoding(call)?.strict(decode)),
    },
    Function {
        names: &["convert_to", "convert_from"],
        signatures: &["text, 'UTF8' -> text"],
        description: "The text itself, for statements that were written for PostgreSQL.",
        example: ("convert_from(decode('c3b6', 'hex'), 'UTF8')", "ö"),
        implementation: Resolved(resolve_conversion),
    },
];

fn check_encoding(call: Call) -> Result<Call, ParseError> {
    match call.literal(1).unwrap_or_default() {
        "hex" | "base64" => Ok(call),
        other => Err(ParseError(format!("unknown encoding `{other}`, expected hex or base64"))),
    }
}

fn resolve_encode(call: Call) -> Result<TypedTerm, ParseError> {
    let is_hash = matches!(&call.arguments[0].term, Term::Call { function, .. }
        if matches!(&**function, ScalarFunction::Builtin(builtin) if builtin.name.starts_with("sha")));
    let call = check_encoding(call)?;
    if is_hash {
        return call.strict(|args| encode(&hex::decode(args.text(0)).unwrap_or_default(), args.text(1)));
    }
    call.strict(|args| encode(args.text(0).as_bytes(), args.text(1)))
}

fn encode(bytes: &[u8], encoding: &str) -> Outcome {
    if encoding == "hex" {
        return text(hex::encode(bytes));
    }

    let mut encoded = String::new();
    for line in bytes.chunks(BASE64_LINE_BYTES) {
        STANDARD.encode_string(line, &mut encoded);
        if line.len() == BASE64_LINE_BYTES {
            encoded.push('\n');
        }
    }
    text(encoded)
}

fn decode(args: &Arguments<'_>) -> Outcome {
    let encoded: String = args.text(0).split_ascii_whitespace().collect();
    let bytes = if args.text(1) == "hex" { hex::decode(encoded).ok() } else { STANDARD.decode(encoded).ok() };
    match bytes.map(String::from_utf8) {
        Some(Ok(decoded)) => text(decoded),
        Some(Err(_)) => invalid("the result of `decode` is not UTF-8"),
        None => invalid("the argument of `decode` is not in its encoding"),
    }
}

fn resolve_conversion(mut call: Call) -> Result<TypedTerm, ParseError> {
    if !call.literal(1).is_some_and(|name| name.replace('-', "").eq_ignore_ascii_case("utf8")) {
        return Err(ParseError(format!("`{}` supports only 'UTF8'", call.name)));
    }
    Ok(call.arguments.swap_remove(0))
}
