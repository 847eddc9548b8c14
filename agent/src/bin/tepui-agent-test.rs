//! Shim executable for this package's tests, which cannot use the `tepui` binary.

fn main() {
    let mut arguments = std::env::args_os().skip(1);
    let subcommand = arguments.next();
    assert!(subcommand.is_some_and(|name| name == "supervise"), "the only subcommand is supervise");
    std::process::exit(tepui_agent::shim_main(arguments));
}
