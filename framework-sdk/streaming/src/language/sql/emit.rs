//! `EMIT CHANGES`, the last clause of a statement in ksqlDB, which the parser does not know.
//!
//! It makes windows emit updates. Any other endless statement does so without it.

use sqlparser::keywords::Keyword;
use sqlparser::tokenizer::{Token, TokenWithSpan};
use toml::{Table, Value};

/// Removes the clause from the end of `tokens`, and returns whether it was there.
pub(super) fn take_clause(tokens: &mut Vec<TokenWithSpan>) -> bool {
    // A quoted name is printed with its quotes.
    let is_word = |token: &Token, text: &str| token.to_string().eq_ignore_ascii_case(text);
    let numbered = tokens.iter().map(|token| &token.token).enumerate();
    let mut last =
        numbered.rev().filter(|(_, token)| !matches!(token, Token::Whitespace(_) | Token::SemiColon));

    let start = match [last.next(), last.next(), last.next()] {
        // These words are a table and its alias.
        [_, _, Some((_, Token::Word(before)))] if before.keyword == Keyword::FROM => return false,
        [Some((_, changes)), Some((start, emit)), _]
            if is_word(emit, "emit") && is_word(changes, "changes") =>
        {
            start
        }
        _ => return false,
    };
    tokens.truncate(start);
    true
}

/// Adds what the clause stands for to the keys of a job.
pub(super) fn add_to(keys: &mut Table) {
    if let Some(Value::Table(window)) = keys.get_mut("window") {
        window.insert("emit".to_owned(), "updates".into());
    }
}
