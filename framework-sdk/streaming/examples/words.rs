//! A program with a user-defined function, which the job `examples/own-words.toml` calls.
//!
//! Set `TEPUI_MASTERS`, then: `cargo run -p tepui-streaming --example words -- submit examples/own-words.toml`

use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use tepui_streaming::Program;

#[derive(Deserialize)]
struct Line {
    line: String,
}

#[derive(Serialize, Deserialize)]
struct Word {
    word: String,
    letters: usize,
}

/// Splits a line into one record for each word.
fn words(line: Line) -> Vec<Word> {
    let words = line.line.split_whitespace();
    words.map(|word| Word { word: word.to_owned(), letters: word.chars().count() }).collect()
}

fn main() -> ExitCode {
    Program::new().function("words", words).main()
}
