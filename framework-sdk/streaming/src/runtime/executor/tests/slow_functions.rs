//! A slow Python function on executors with real connections.

use std::fs;

use tepui_testkit::{Prerequisite, require};

use super::{AwaitExecutor, Fixture};
use crate::language::job::Job;

/// The only slot takes longer than a straggler may, and the second executor has nothing to do meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_function_that_advances_is_not_run_twice() {
    if !require(Prerequisite::Python) {
        return;
    }

    let mut fixture = Fixture::new();
    let root = fixture.dir.path().to_owned();
    let code = "import time\ndef f(r):\n    time.sleep(0.1)\n    \
        with open('calls', 'a') as file:\n        file.write('.')";
    fs::write(root.join("f.py"), code).unwrap();
    fs::write(root.join("in/a.csv"), format!("n\n{}", "1\n".repeat(35))).unwrap();
    let text = "name = 'slow'\nslots = 1\npython.path = 'f.py'\ncheckpoint.path = 'state'\n\
        backpressure.enabled = false\n\
        source = { kind = 'files', path = 'in', finite = true, columns = [{ name = 'n' }] }\n\
        operators = [{ call = 'f', columns = { n = 'int' } }]\nsink = { kind = 'files', path = 'out' }";
    fixture.job = Job::from_toml_str(text).unwrap().with_base(&root).unwrap();

    fixture.start_executor("e1");
    fixture.start_executor("e2");
    let (result, register) = Box::pin(fixture.run_driver(AwaitExecutor(1, &root.join("e2")))).await;
    result.unwrap();
    assert_eq!(register.totals.records, 35);
    assert_eq!(fs::metadata(root.join("calls")).unwrap().len(), 35);
}
