//! Job file parsing: typed access to TOML tables, validation rules and limits, units, and key overrides.

pub(super) mod edit;
pub(super) mod inputs;
pub(super) mod keys;
pub(super) mod validate;

pub(super) use tepui_job_file::{section, units};

use crate::language::time::Zone;

/// Reads the key `zone`. Returns `None` if it is missing or invalid.
pub(super) fn read_zone(section: &mut section::Section<'_>) -> Option<Zone> {
    let name = section.optional_text("zone")?;
    let zone = Zone::from_name(&name);
    if zone.is_none() {
        section.report("zone", format!("unknown time zone `{name}`, {}", Zone::EXPECTED));
    }
    zone
}

#[cfg(test)]
mod tests {
    use super::units::parse_duration;

    #[test]
    fn mesos_units_mean_the_same_and_keep_the_topology_hash() {
        let hash = |size: &str| {
            let text = format!(
                "name = 'a'\n[source]\nkind = 'generator'\n[window]\nsize = '{size}'\n\
                 [aggregate]\nvalues = [{{ function = 'count', as = 'n' }}]\n\
                 [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
            );
            crate::language::job::Job::from_toml_str(&text).unwrap().topology_hash()
        };
        for (mesos, short) in
            [("10secs", "10s"), ("5mins", "5m"), ("2hrs", "2h"), ("3days", "3d"), ("2weeks", "14d")]
        {
            assert_eq!(parse_duration(mesos).unwrap(), parse_duration(short).unwrap());
            assert_eq!(hash(mesos), hash(short));
        }
        assert_ne!(hash("10secs"), hash("10mins"));
    }
}
