//! The type of the column that holds the result of an expression.

use super::Parser;
use crate::language::job::dataflow::count_places;
use crate::language::job::expr::Quotients;
use crate::language::job::expr::cast::Conversion;
use crate::language::job::expr::term::Term;
use crate::language::job::expr::typed::TypedTerm;
use crate::language::value::Type;
use crate::language::value::decimal::MAX_SCALE;

impl Parser<'_> {
    /// Returns the term for a column, and the column's type. A decimal gets the places that its exact value can have
    /// if an operand declares or asks for a scale, and otherwise six.
    pub(super) fn to_column(&self, parsed: TypedTerm) -> (Term, Type) {
        if let Term::Column(index) = parsed.term {
            return (parsed.term, self.columns[index].kind);
        }

        if self.has_declared_scale(&parsed) {
            let kind = self.find_exact_type(&parsed.term);
            return store_as(parsed.term, kind);
        }

        let (term, kind) = parsed.into_column(self.rules);
        if kind == Type::Decimal && term.has_decimal_operand(&Term::asks_for_more_places) {
            let exact = self.find_exact_type(&term);
            if exact.places() > kind.places() && self.context.use_scale(exact) == exact {
                return store_as(term, exact);
            }
        }
        (term, kind)
    }

    /// Returns whether `value` is a decimal that gets digits from a `decimal(p,s)` column.
    pub(super) fn has_declared_scale(&self, value: &TypedTerm) -> bool {
        let is_declared = |term: &Term| match term {
            Term::Column(index) => self.columns[*index].kind.declared_scale().is_some(),
            _ => false,
        };
        value.kind == Some(Type::Decimal) && value.term.has_decimal_operand(&is_declared)
    }

    fn find_exact_type(&self, term: &Term) -> Type {
        let places =
            term.count_places(&|index| count_places(self.columns[index].kind), Quotients::ShiftByTens);
        Type::with_scale(places.unwrap_or(MAX_SCALE))
    }
}

fn store_as(term: Term, kind: Type) -> (Term, Type) {
    (term.convert(Conversion::new(Type::Decimal, kind, None)), kind)
}
