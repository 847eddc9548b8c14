//! Read filter: restricts a state read to given frameworks and agents.

use tepui_proto::plain::pairs;

/// The IDs to include. An empty list includes all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadFilter {
    pub(crate) frameworks: Vec<String>,
    pub(crate) agents: Vec<String>,
}

impl ReadFilter {
    /// Parses `framework_id` and `agent_id` (or `slave_id`) from a query. Each may be repeated.
    pub(crate) fn from_query(query: Option<&str>) -> ReadFilter {
        let mut filter = ReadFilter::default();
        for (name, value) in pairs(query.unwrap_or_default()) {
            match name.as_ref() {
                "framework_id" => filter.frameworks.push(value.into_owned()),
                "agent_id" | "slave_id" => filter.agents.push(value.into_owned()),
                _ => {}
            }
        }
        filter
    }

    pub(crate) fn includes_framework(&self, id: &str) -> bool {
        self.frameworks.is_empty() || self.frameworks.iter().any(|listed| listed == id)
    }

    pub(crate) fn includes_agent(&self, id: &str) -> bool {
        self.agents.is_empty() || self.agents.iter().any(|listed| listed == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_filter_matches_everything() {
        for query in [None, Some(""), Some("jsonp=f&limit=3")] {
            let filter = ReadFilter::from_query(query);
            assert!(filter.includes_framework("f") && filter.includes_agent("a"), "{query:?}");
        }
    }

    #[test]
    fn repeated_parameters_are_alternatives() {
        let filter = ReadFilter::from_query(Some("framework_id=f%201&framework_id=g&slave_id=a&agent_id=b"));
        assert!(
            filter.includes_framework("f 1")
                && filter.includes_framework("g")
                && !filter.includes_framework("h")
        );
        assert!(filter.includes_agent("a") && filter.includes_agent("b") && !filter.includes_agent("c"));
    }
}
