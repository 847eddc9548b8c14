//! Helpers for the plain HTTP endpoints of masters and agents: query strings, forms, JSONP callbacks and gzip
//! negotiation.
//!
//! These are pure functions, independent of any endpoint or status code. Decoding does not use `percent-encoding`,
//! which passes a malformed escape through: a form must be rejected for it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// Minimum response size for compression. Smaller responses do not benefit.
pub const COMPRESSED_FROM_BYTES: usize = 1024;
/// Maximum length of a JSONP callback name.
const MAX_CALLBACK_BYTES: usize = 100;

/// Returns the decoded name-value pairs of a query string. Undecodable parts are returned unchanged.
pub fn pairs(query: &str) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decoded(name), decoded(value))
    })
}

/// Returns the first value of a query parameter.
pub fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    pairs(query.unwrap_or_default()).find(|(key, _)| key == name).map(|(_, value)| value)
}

/// Returns the JSONP callback name (`?jsonp=name`). Anything but a plain identifier is ignored, because it would allow
/// cross-site scripting.
pub fn callback(query: Option<&str>) -> Option<String> {
    let name = parameter(query, "jsonp")?;
    let fits = !name.is_empty() && name.len() <= MAX_CALLBACK_BYTES;
    let starts = name.starts_with(|first: char| first.is_ascii_alphabetic() || "_$".contains(first));
    let plain = name.chars().all(|character| character.is_ascii_alphanumeric() || "_.$".contains(character));
    (fits && starts && plain).then(|| name.into_owned())
}

/// Wraps a JSON text in a call of `callback`.
pub fn wrapped(callback: &str, json: &[u8]) -> Vec<u8> {
    let mut script = Vec::with_capacity(json.len() + callback.len() + 3);
    script.extend_from_slice(callback.as_bytes());
    script.push(b'(');
    script.extend_from_slice(json);
    script.extend_from_slice(b");");
    script
}

/// Returns whether an `Accept-Encoding` header allows gzip. An absent header does not.
pub fn accepts_gzip(accept_encoding: Option<&str>) -> bool {
    let mut any = None;
    for item in accept_encoding.unwrap_or_default().split(',') {
        let mut parts = item.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let quality = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        let allowed = quality.is_none_or(|number| number.trim().parse::<f64>().is_ok_and(|it| it > 0.0));

        if name.eq_ignore_ascii_case("gzip") || name.eq_ignore_ascii_case("x-gzip") {
            return allowed;
        }
        if name == "*" {
            any = Some(allowed);
        }
    }
    any.unwrap_or(false)
}

/// The fields of a URL-encoded form body (`name=value&…`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Form {
    fields: BTreeMap<String, String>,
}

/// Error from parsing a form or reading a required field. It maps to a bad request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    #[error("the form is not UTF-8")]
    NotText,
    #[error("failed to decode {0:?}: a percent sign needs two hexadecimal digits")]
    Percent(String),
    #[error("missing '{0}' in the form")]
    Missing(&'static str),
}

impl Form {
    /// Parses a form. If a name is repeated, the last value wins.
    ///
    /// # Errors
    /// The body is not UTF-8, or its percent-encoding is invalid.
    pub fn parse(body: &[u8]) -> Result<Form, FormError> {
        let text = std::str::from_utf8(body).map_err(|_| FormError::NotText)?;
        let mut fields = BTreeMap::new();
        for pair in text.trim_end_matches(['\r', '\n']).split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            fields.insert(decode_strictly(name)?, decode_strictly(value)?);
        }
        Ok(Form { fields })
    }

    /// Returns the value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    /// Returns the value of a required field.
    ///
    /// # Errors
    /// The field is missing.
    pub fn require(&self, name: &'static str) -> Result<&str, FormError> {
        self.get(name).ok_or(FormError::Missing(name))
    }
}

fn decode_strictly(text: &str) -> Result<String, FormError> {
    let bytes = percent_decoded(text).ok_or_else(|| FormError::Percent(text.to_owned()))?;
    String::from_utf8(bytes).map_err(|_| FormError::NotText)
}

/// Decodes percent escapes and `+`. Returns the input unchanged if it cannot be decoded.
pub fn decoded(text: &str) -> Cow<'_, str> {
    if !text.contains(['%', '+']) {
        return Cow::Borrowed(text);
    }
    match percent_decoded(text) {
        Some(bytes) => Cow::Owned(String::from_utf8_lossy(&bytes).into_owned()),
        None => Cow::Borrowed(text),
    }
}

/// Returns `None` for a malformed escape, which `percent_decode_str` would keep as text.
fn percent_decoded(text: &str) -> Option<Vec<u8>> {
    for escape in text.split('%').skip(1) {
        let digits = escape.as_bytes().get(..2)?;
        if !digits.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
    }

    Some(percent_decode_str(&text.replace('+', " ")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_decoded() {
        let found: Vec<_> = pairs("a=1&b=x%20y+z&c&d=%zz&e=%C3%A9&&f=%2").collect();
        let found: Vec<_> = found.iter().map(|(name, value)| (name.as_ref(), value.as_ref())).collect();
        let expected = [("a", "1"), ("b", "x y z"), ("c", ""), ("d", "%zz"), ("e", "é"), ("f", "%2")];
        assert_eq!(found, expected);
        assert_eq!(parameter(Some("a=1&a=2"), "a").as_deref(), Some("1"));
        assert_eq!(parameter(None, "a"), None);
    }

    #[test]
    fn only_an_identifier_is_accepted_as_a_callback() {
        for (query, expected) in [
            ("jsonp=angular.callbacks._0", Some("angular.callbacks._0")),
            ("x=1&jsonp=$cb", Some("$cb")),
            ("jsonp=alert(1)//", None),
            ("jsonp=a%3Cb", None),
            ("jsonp=.a", None),
            ("jsonp=1a", None),
            ("jsonp=", None),
            ("", None),
        ] {
            assert_eq!(callback(Some(query)).as_deref(), expected, "{query}");
        }
        assert_eq!(callback(Some(&format!("jsonp={}", "a".repeat(101)))), None);
        assert_eq!(wrapped("f", b"{}"), b"f({});");
    }

    #[test]
    fn gzip_is_used_only_if_accept_encoding_allows_it() {
        for (header, expected) in [
            (None, false),
            (Some(""), false),
            (Some("gzip"), true),
            (Some("deflate, GZIP;q=0.5"), true),
            (Some("gzip;q=0, *"), false),
            (Some("gzip; q=0.000"), false),
            (Some("gzip;q=no"), false),
            (Some("*;q=0.1"), true),
            (Some("*;q=0"), false),
            (Some("identity, deflate"), false),
        ] {
            assert_eq!(accepts_gzip(header), expected, "{header:?}");
        }
    }

    #[test]
    fn forms_are_decoded_or_rejected() {
        let form = Form::parse(b"frameworkId=a%2Fb&empty=&again=1&again=2\r\n").unwrap();
        assert_eq!(form.require("frameworkId"), Ok("a/b"));
        assert_eq!((form.get("empty"), form.get("again"), form.get("no")), (Some(""), Some("2"), None));
        assert_eq!(form.require("no"), Err(FormError::Missing("no")));
        assert_eq!(Form::parse(b"a=%g1"), Err(FormError::Percent("%g1".into())));
        assert_eq!(Form::parse(b"a=%"), Err(FormError::Percent("%".into())));
        assert_eq!(Form::parse(b"a=%ff"), Err(FormError::NotText));
        assert_eq!(Form::parse(&[0xff]), Err(FormError::NotText));
        assert_eq!(Form::parse(b""), Ok(Form::default()));
    }
}
