//! README tests: its code blocks are excerpts of `examples/counter.rs`, and that example runs successfully.

#[cfg(test)]
#[path = "../examples/counter.rs"]
mod counter;

#[cfg(test)]
mod tests {
    const README: &str = include_str!("../README.md");
    const EXAMPLE: &str = include_str!("../examples/counter.rs");

    #[test]
    fn the_readme_code_matches_the_example() {
        let mut blocks = 0;
        for block in README.split("```rust\n").skip(1) {
            let code = block.split("```").next().unwrap();
            assert!(EXAMPLE.contains(code), "not in examples/counter.rs:\n{code}");
            blocks += 1;
        }
        assert!(blocks >= 3, "only {blocks} blocks of code");
        assert!(README.contains("cargo run -p tepui-raft-store --example counter"));
    }

    #[test]
    fn the_counter_survives_the_death_of_its_leader() {
        super::counter::main().unwrap();
    }

    /// The crate is independent of the application that uses it.
    #[test]
    fn the_docs_contain_no_application_terms() {
        for text in [README, EXAMPLE, include_str!("../src/lib.rs")] {
            let text = text.to_lowercase();
            for word in ["framework", "executor", "scheduler", "offer"] {
                assert!(!text.contains(word), "{word}");
            }
        }
    }
}
