//! SQL parsing and planning: turns a statement into a DataFusion logical plan with all names resolved.

use std::ops::ControlFlow;

use datafusion_expr::LogicalPlan;
use datafusion_sql::planner::{ParserOptions, SqlToRel};
use datafusion_sql::sqlparser::ast::{Statement, TableFactor, Visit, Visitor};
use datafusion_sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion_sql::sqlparser::parser::Parser;
use tepui_streaming::job::{Inputs, JobError};

use crate::catalog::Catalog;
use crate::{problem, unsupported};

pub(crate) fn plan(sql: &str, inputs: &Inputs) -> Result<LogicalPlan, JobError> {
    let mut statements =
        Parser::parse_sql(&PostgreSqlDialect {}, sql).map_err(|error| problem("sql", error))?;
    let statement = match (statements.pop(), statements.is_empty()) {
        (Some(statement @ Statement::Query(_)), true) => statement,
        _ => return Err(problem("sql", "expected one SELECT")),
    };
    if statement.visit(&mut TableSampleFinder).is_break() {
        return Err(unsupported("TABLESAMPLE", "sampling is not supported"));
    }
    let catalog = Catalog::new(inputs)?;
    // Jobs have no floating-point type.
    let options = ParserOptions::new().with_parse_float_as_decimal(true);
    let planner = SqlToRel::new_with_options(&catalog, options);
    planner.sql_statement_to_plan(statement).map_err(|error| problem("sql", error.strip_backtrace()))
}

/// Finds `TABLESAMPLE` clauses, which the planner silently ignores.
struct TableSampleFinder;

impl Visitor for TableSampleFinder {
    type Break = ();

    fn pre_visit_table_factor(&mut self, relation: &TableFactor) -> ControlFlow<()> {
        match relation {
            TableFactor::Table { sample: Some(_), .. } | TableFactor::Derived { sample: Some(_), .. } => {
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        }
    }
}
