//! Everyday queries over a table of orders, compared with DuckDB, and the results in which the two differ.

use std::fs;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::duckdb::{Comparison, Query, find_duckdb};
use crate::language::time::format_rfc3339_ms;

const ORDERS: i64 = 2000;
/// 2024-02-01T00:00:00Z.
const ORIGIN_MS: i64 = 1_706_745_600_000;

const JOB: &str = "
slots = 3
batch = { interval_ms = 10, max_records = 250 }
tables.shops = { path = 'shops.csv', key = 'code', columns = [{ name = 'region' }] }
[tables.rebates]
path = 'rebates.csv'
key = ['shop', 'product', 'since']
columns = [{ name = 'since', type = 'date' }, { name = 'expires', type = 'date' }, { name = 'rate', type = 'decimal' }]
[source]
kind = 'files'
path = 'in'
finite = true
columns = [
    { name = 'id', type = 'int' }, { name = 'customer', type = 'int' }, { name = 'email' }, { name = 'shop' },
    { name = 'product' }, { name = 'quantity', type = 'int' }, { name = 'price', type = 'decimal' },
    { name = 'discount', type = 'float' }, { name = 'bytes', type = 'int' }, { name = 'paid', type = 'bool' },
    { name = 'ordered', type = 'time_us' }, { name = 'shipped', type = 'time' }, { name = 'day', type = 'date' },
    { name = 'payload', type = 'json' },
]
";

const SCHEMA: &str = r#"
CREATE TABLE source (
    id BIGINT, customer BIGINT, email TEXT, shop TEXT, product TEXT, quantity BIGINT, price DECIMAL(18, 6),
    discount DOUBLE, bytes BIGINT, paid BOOLEAN, ordered TIMESTAMP, shipped TIMESTAMP, day DATE, payload JSON
);
CREATE TABLE shops (code TEXT, region TEXT);
CREATE TABLE rebates (shop TEXT, product TEXT, since DATE, expires DATE, rate DECIMAL(18, 6));
COPY rebates FROM 'rebates.csv' (HEADER, AUTO_DETECT false);
COPY source FROM 'in/orders.csv' (HEADER, AUTO_DETECT false, QUOTE '"', ESCAPE '"');
COPY shops FROM 'shops.csv' (HEADER, AUTO_DETECT false);
"#;

const REBATES: &str = "shop,product,since,expires,rate
north,tea,2024-02-01,2024-02-20,0.1
south,tea,2024-02-10,2024-03-10,0.05
north,tea,2024-02-20,2024-03-15,0.15
north,jam,2024-03-01,,0.2
,tea,2024-02-01,2024-04-01,0.5
";

/// The queries whose results differ, each with the words by which the manual lists it.
const DIFFERENCES: [(&str, &str); 6] = [
    ("SELECT id / 2 FROM source", "`7 / 2`"),
    ("SELECT id FROM source ORDER BY quantity DESC, id LIMIT 5", "`ORDER BY x DESC`"),
    ("SELECT avg(shipped - ordered) FROM source GROUP BY shop", "`avg` of intervals"),
    ("SELECT customer, first(discount) FROM source GROUP BY 1", "`first` and `last`"),
    ("SELECT 1.0 / (id - 7) FROM source", "division by zero"),
    ("SELECT quantile_cont(price, 0.1234567) FROM source WHERE id < 2", "Percentiles of decimals"),
];

/// Estimates, each with the exact query that DuckDB runs in its place, because its sketches are others.
const ESTIMATES: [(&str, &str); 3] = [
    (
        "SELECT shop, approx_count_distinct(email), approx_count_distinct(day) FROM source GROUP BY 1",
        "SELECT shop, count(DISTINCT email), count(DISTINCT day) FROM source GROUP BY 1",
    ),
    (
        "SELECT round(approx_count_distinct(id) / 100.0) FROM source",
        "SELECT round(count(DISTINCT id) / 100.0) FROM source",
    ),
    (
        "SELECT shop, approx_quantile(price, 0.75), approx_quantile(discount, 0.5), approx_quantile(shipped, 0.25)
         FROM source GROUP BY 1",
        "SELECT shop, quantile_disc(price, 0.75), quantile_disc(discount, 0.5), quantile_disc(shipped, 0.25)
         FROM source GROUP BY 1",
    ),
];

fn write_tables(dir: &Path) {
    let mut rng = SmallRng::seed_from_u64(45);
    let mut csv =
        "id,customer,email,shop,product,quantity,price,discount,bytes,paid,ordered,shipped,day,payload\n"
            .to_owned();
    for id in 0..ORDERS {
        let ordered_ms = ORIGIN_MS + rng.random_range(0..60 * 86_400_000);
        let ordered = format!("{}.{id:06}Z", &format_rfc3339_ms(ordered_ms)[..19]);
        let shipped = format_rfc3339_ms(ordered_ms + rng.random_range(1000..3 * 86_400_000));
        let customer = rng.random_range(0..500);
        let optional = [
            (*["north", "south", "east", "Éze"].choose(&mut rng).unwrap()).to_owned(),
            rng.random_range(1..10).to_string(),
            rng.random_range(0.0..0.3_f64).to_string(),
            rng.random_bool(0.8).to_string(),
            shipped,
        ];
        let [shop, quantity, discount, paid, shipped] =
            optional.map(|field| if rng.random_bool(0.15) { String::new() } else { field });

        let product =
            ["tea", "tea", "tea", "coffee", "Cake", "jam", "rye bread", "oil"].choose(&mut rng).unwrap();
        let domain = ["example.com", "example.org"].choose(&mut rng).unwrap();
        let channel = ["web", "app", "phone"].choose(&mut rng).unwrap();
        let (price, bytes) = (f64::from(rng.random_range(50..10_000)) / 100.0, rng.random_range(0..400));
        csv += &format!(
            "{id},{customer},c{customer}@{domain},{shop},{product},{quantity},{price},{discount},{bytes},{paid},\
             {ordered},{shipped},{},\"{{\"\"channel\"\":\"\"{channel}\"\",\"\"points\"\":{}}}\"\n",
            &ordered[..10],
            id % 13
        );
    }

    fs::create_dir(dir.join("in")).unwrap();
    fs::write(dir.join("in/orders.csv"), csv).unwrap();
    fs::write(dir.join("rebates.csv"), REBATES).unwrap();
    fs::write(dir.join("shops.csv"), "code,region\nnorth,inland\nsouth,coast\nÉze,coast\n").unwrap();
}

#[tokio::test]
#[ignore = "needs DuckDB; run by .ci/full sql"]
async fn everyday_queries_agree_with_duckdb() {
    let Some(program) = find_duckdb() else { return };
    let dir = tempfile::tempdir().unwrap();
    write_tables(dir.path());
    let comparison = Comparison { program: &program, dir: dir.path(), job: JOB, schema: SCHEMA };

    let (_, statements) = include_str!("everyday.sql").split_once('\n').unwrap();
    let mut queries: Vec<Query> = statements.split_terminator(";\n").map(Query::same).collect();
    queries.extend(ESTIMATES.map(|(tepui, duckdb)| Query {
        tepui: tepui.to_owned(),
        duckdb: duckdb.to_owned(),
        zone: None,
    }));
    queries.push(Query::same(&super::wide::write_statement()));
    let differing = DIFFERENCES.map(|(sql, _)| Query::same(sql));
    let mut results = comparison.run(&[queries.as_slice(), &differing].concat()).await;

    for ((sql, words), result) in DIFFERENCES.iter().zip(results.split_off(queries.len())) {
        assert!(result.is_err(), "{sql} no longer differs");
        assert!(include_str!("../../../../../../../../docs/streaming/sql.md").contains(words), "{words}");
    }

    let failures = queries.iter().zip(&results).filter_map(|(query, result)| match result {
        Ok(0) => Some(format!("{}\n  no rows", query.tepui)),
        Ok(_) => None,
        Err(error) => Some(format!("{}\n  {error:#}", query.tepui)),
    });
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{} queries differ:\n{}", failures.len(), failures.join("\n"));
    println!("{} everyday queries agree on {} rows", queries.len(), results.iter().flatten().sum::<usize>());
}
