//! Cache of parsed URLs for POST requests.
//!
//! Parsing a URL costs as much as the rest of a small request. A small cache is enough, because a program uses few
//! masters and few paths.

use std::sync::{Mutex, PoisonError};

use reqwest::Url;

/// Cache capacity. The cache is cleared when it is full.
const KEPT: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Urls(Mutex<Vec<Known>>);

#[derive(Debug)]
struct Known {
    address: String,
    path: String,
    url: Url,
}

impl Urls {
    /// Returns the URL of `path` at `address` (`host:port`).
    ///
    /// # Errors
    /// Returns the parse error if the URL is invalid.
    pub(crate) fn of(&self, address: &str, path: &str) -> Result<Url, String> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(one) = known.iter().find(|one| one.path == path && one.address == address) {
            return Ok(one.url.clone());
        }
        let url = Url::parse(&format!("http://{address}{path}")).map_err(|error| error.to_string())?;
        if known.len() == KEPT {
            known.clear();
        }
        known.push(Known { address: address.to_owned(), path: path.to_owned(), url: url.clone() });
        Ok(url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_returns_correct_urls_and_is_bounded() {
        let urls = Urls::default();
        for _ in 0..2 {
            for port in 0..KEPT + 5 {
                let address = format!("127.0.0.1:{}", 5050 + port);
                for path in ["/api/v1/scheduler", "/api/v1?a=b"] {
                    assert_eq!(urls.of(&address, path).unwrap().as_str(), format!("http://{address}{path}"));
                }
            }
        }
        assert!(urls.0.lock().unwrap().len() <= KEPT);
        assert!(urls.of("no address", "/").is_err());
    }
}
