//! Skip summary of `cargo test`. Cargo runs packages and their targets in the order of their names, which puts this
//! target after every test that has a prerequisite.

fn main() {
    eprintln!("\n{}", tepui_testkit::take_skip_summary());
}
