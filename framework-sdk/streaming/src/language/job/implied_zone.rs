//! The zone that a job takes from the columns of its source. Declaring a column can move it, and so the job's days.

use std::collections::BTreeSet;

use super::{Conflict, Job, Signature};
use crate::language::time::Zone;

impl Job {
    /// Returns the job's zone, if its expressions depend on it.
    pub(super) fn find_used_zone(&self) -> Option<&Zone> {
        self.zone.as_ref().filter(|_| self.usage.calendar)
    }

    /// Returns the job's zone if it follows from the columns, because neither the job, its source nor its windows
    /// have one.
    fn find_implied_zone(&self) -> Option<&Zone> {
        let notation = &self.source.notation;
        self.zone.as_ref().filter(|_| !notation.has_default_zone() && notation.window_zone.is_none())
    }

    /// Returns a warning if the job's zone depends on which of its times are declared.
    pub(super) fn check_implied_zone(&self) -> Option<String> {
        let zone = self.find_implied_zone()?;
        let event_time = self.source.event_time.as_ref().map(|time| &time.column);
        let times = self.source.columns.iter();
        let times = times.filter(|column| column.kind.is_time() || Some(&column.name) == event_time);
        let zones = times.map(|column| self.source.notation.time_parser(&column.name).zone);
        let names: BTreeSet<String> =
            zones.map(|zone| zone.unwrap_or_else(Zone::utc).name().to_owned()).collect();

        // Where several zones have left the job in UTC, SQL's literals no longer show that they would follow one.
        let may_matter = self.usage.calendar || zone.is_utc();
        (names.len() > 1 && may_matter).then(|| {
            let names = Vec::from_iter(names).join(", ");
            format!(
                "zone: the source's times are in several zones ({names}), but expressions read all days, hours and \
                 literals in {}; choose with `zone` at the top of the job file",
                zone.name()
            )
        })
    }

    /// Returns the conflict of an update whose columns would move the zone of the job that has the signature `old`.
    pub(crate) fn find_zone_conflict(&self, old: &Signature) -> Option<Conflict> {
        let old = old.zone.as_deref()?;
        let new = self.find_implied_zone()?.name();
        let reason = "the source's columns imply another zone, so later records would get other days and hours; \
                      choose with `zone` at the top of the job file";
        (old != new).then(|| Conflict { reason, ..Conflict::new("zone", old, new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BERLIN: &str = ", zone = 'Europe/Berlin'";
    const NEW_YORK: &str = ", zone = 'America/New_York'";

    #[test]
    fn a_zone_that_disagreeing_columns_imply_is_warned_of_and_planned() {
        for (top, placed, shipped, value, planned, is_warned) in [
            ("", BERLIN, NEW_YORK, "placed::date", Some("UTC"), true),
            ("", BERLIN, NEW_YORK, "placed > TIMESTAMP '2024-03-01'", Some("UTC"), true),
            ("", "", NEW_YORK, "placed::date", Some("America/New_York"), true),
            ("", "", NEW_YORK, "placed", Some("America/New_York"), false),
            ("", BERLIN, BERLIN, "placed::date", Some("Europe/Berlin"), false),
            ("zone = 'Europe/Berlin'", BERLIN, NEW_YORK, "placed::date", Some("Europe/Berlin"), false),
            ("zone = 'UTC'", BERLIN, NEW_YORK, "placed::date", Some("UTC"), false),
            ("", "", "", "placed::date", Some("UTC"), false),
            ("", "", "", "placed", None, false),
        ] {
            let text = format!(
                "name = 'a'\n{top}\nsql = \"SELECT {value} AS x FROM source\"\n\
                 sink = {{ kind = 'files', path = '/out' }}\n[source]\nkind = 'files'\npath = '/in'\n\
                 columns = [{{ name = 'placed', type = 'time'{placed} }}, \
                 {{ name = 'shipped', type = 'time'{shipped} }}]"
            );
            let job = Job::from_toml_str(&text).unwrap();

            let step = job.steps().into_iter().find(|step| step.part == "zone").map(|step| step.text);
            assert_eq!(step, planned.map(|zone| format!("expressions use {zone}")), "{text}");
            assert_eq!(
                job.expression_warnings().concat().contains("choose with `zone`"),
                is_warned,
                "{text}"
            );
        }
    }
}
