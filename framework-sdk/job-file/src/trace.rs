//! Trace of the keys that a reader asks for. The JSON Schemas of the job files are generated from it.
//!
//! The trace belongs to the thread, so that it observes the readers through the functions that users call.

use std::cell::RefCell;

thread_local! {
    static TRACE: RefCell<Option<Vec<Access>>> = const { RefCell::new(None) };
}

/// One request of a reader, whether or not the key is present.
#[derive(Clone, Debug, PartialEq)]
pub struct Access {
    /// The full path of the table, such as `source.columns[0]`.
    pub table: String,
    /// Empty for [`Request::Keys`].
    pub key: String,
    pub request: Request,
}

/// What a reader wants to know about a key, or the form in which it reads the value.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Whether the key is present.
    Presence,
    /// The value without reading it, to choose among several forms.
    Peek,
    /// The names in the table, which may be the user's own.
    Keys,
    /// The key must be present.
    Required,
    Table,
    Tables {
        limit: usize,
    },
    Text,
    Texts {
        limit: usize,
    },
    Choice(Vec<String>),
    Boolean,
    Integer {
        min: u64,
        max: u64,
    },
    Number {
        min: f64,
        max: f64,
    },
}

/// Calls `read`, and returns the requests of the readers that it runs.
pub fn record(read: &mut dyn FnMut()) -> Vec<Access> {
    TRACE.set(Some(Vec::new()));
    read();
    TRACE.take().unwrap_or_default()
}

pub(crate) fn note(table: &str, key: &str, request: Request) {
    TRACE.with_borrow_mut(|trace| {
        if let Some(trace) = trace {
            trace.push(Access { table: table.to_owned(), key: key.to_owned(), request });
        }
    });
}
