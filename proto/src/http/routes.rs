//! HTTP route matching for masters and agents: as in Mesos, the longest prefix of whole path segments wins.
//!
//! Each server supplies its own route table.

/// Whether a route also matches paths with further segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tail {
    /// The route matches its path and everything below it.
    Any,
    /// The route matches only its exact path.
    None,
}

/// A server's route table. Paths have no leading slash.
pub type Table<R> = [(&'static str, Tail, R)];

/// Returns the path without leading and trailing slashes, which are not significant.
pub fn trimmed(path: &str) -> &str {
    path.trim_start_matches('/').trim_end_matches('/')
}

/// Returns the route for a trimmed path, or `None` if there is none (404).
pub fn find<R: Copy>(table: &Table<R>, path: &str) -> Option<R> {
    let mut prefix = path;
    loop {
        let hit = table
            .iter()
            .find(|(pattern, tail, _)| *pattern == prefix && (*tail == Tail::Any || prefix == path));
        if let Some((_, _, route)) = hit {
            return Some(*route);
        }
        prefix = prefix.rsplit_once('/')?.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_wins_and_segments_are_whole() {
        let table = [("", Tail::None, 0), ("a", Tail::Any, 1), ("a/b", Tail::Any, 2), ("a/c", Tail::None, 3)];
        for (path, expected) in [
            ("/", Some(0)),
            ("/a", Some(1)),
            ("a/", Some(1)),
            ("/ab", None),
            ("/a/b/x/y", Some(2)),
            ("/a/bc", Some(1)),
            ("/a/c", Some(3)),
            ("/a/c/x", Some(1)),
            ("/x/a", None),
        ] {
            assert_eq!(find(&table, trimmed(path)), expected, "{path}");
        }
    }
}
