//! Parsers for the durations and byte sizes in job files.

use std::time::Duration;

/// Parses `500ms`, `10s`, `5m`, `1h`, `7d`, and the Mesos units that flags use: `10secs` to `2weeks`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let number: u64 = text.get(..digits)?.parse().ok()?;
    let unit_ms: u64 = match text.get(digits..)?.trim() {
        "ms" => 1,
        "s" | "secs" => 1000,
        "m" | "min" | "mins" => 60_000,
        "h" | "hrs" => 3_600_000,
        "d" | "days" => 86_400_000,
        "weeks" => 604_800_000,
        _ => return None,
    };
    number.checked_mul(unit_ms).map(Duration::from_millis)
}

/// Parses `65536`, `64KiB`, `8MiB`, `1GiB`.
pub(crate) fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let number: u64 = text.get(..digits)?.parse().ok()?;
    let unit: u64 = match text.get(digits..)?.trim() {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return None,
    };
    number.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes() {
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert_eq!(parse_duration("1 d"), Some(Duration::from_secs(86_400)));
        for text in ["", "10", "s", "1.5s", "-1s", "99999999999999999999s", "18446744073709551615d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
        assert_eq!(parse_bytes("8MiB"), Some(8 << 20));
        assert_eq!(parse_bytes("12"), Some(12));
        assert_eq!(parse_bytes("8MB"), None);
    }

    #[test]
    fn mesos_units_mean_the_same_and_keep_the_topology_hash() {
        let hash = |size: &str| {
            let text = format!(
                "name = 'a'\n[source]\nkind = 'generator'\n[window]\nsize = '{size}'\n\
                 [aggregate]\nvalues = [{{ function = 'count', as = 'n' }}]\n\
                 [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
            );
            crate::Job::from_toml_str(&text).unwrap().topology_hash()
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
