//! Tests of lookup joins with several keys, with a condition, and of one table twice.

use toml::Table;

use super::{DESCRIPTION, assert_plans, job, with_sql};

const FEES: &str = "
[tables.fees]
path = 'fees.csv'
key = ['carrier', 'late', 'since']
columns = [{ name = 'since', type = 'time' }, { name = 'fee', type = 'int' }]
";

#[test]
fn a_condition_and_a_second_join_stay_in_their_operators() {
    assert_plans(&[(
        "SELECT a.name, b.name AS other FROM source JOIN carriers a ON carrier = a.code
         LEFT JOIN carriers b ON late AND b.code = a.name AND b.name <> b.code",
        "operators = [
            { join = 'carriers', on = 'carrier', missing = 'drop' },
            { join = 'carriers', on = 'name', missing = 'null', prefix = 'b_', when = 'late == true and b_name != name' },
            { project = [{ column = 'name' }, { column = 'b_name', as = 'other' }] },
        ]",
    )]);
}

#[test]
fn equalities_match_the_first_columns_of_a_key() {
    let plan = |constraint: &str| {
        let sql = format!("SELECT fee FROM source s JOIN fees f {constraint}");
        job(&with_sql(&format!("{DESCRIPTION}{FEES}"), &sql))
    };
    for (constraint, matched) in [
        ("USING (late, carrier)", 2),
        ("ON s.late = f.late AND since <= time_hour AND s.carrier = f.carrier", 2),
        ("ON s.late = f.late AND since = time_hour AND s.carrier = f.carrier", 3),
    ] {
        let planned = plan(constraint).unwrap();
        let keys: Table = toml::from_str(planned.as_toml()).unwrap();
        let expected = toml::Value::from(["carrier", "late", "time_hour"][..matched].to_vec());
        assert_eq!(keys["operators"][0]["on"], expected, "{constraint}");
        assert_eq!(planned.operators[0].fans_out(), matched < 3);
    }

    for (constraint, expected) in [
        ("USING (carrier)", "<stream column> = late"),
        ("USING (late)", "<stream column> = carrier"),
        ("USING (carrier, fare)", "both the stream and the table"),
    ] {
        let error = plan(constraint).unwrap_err().to_string();
        assert!(error.contains(expected), "{constraint}: {error}");
    }
}
