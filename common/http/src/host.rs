//! Host metrics (CPU count, load and memory) under their Mesos names. Values that the system does not provide are
//! omitted.

/// Returns the host metrics as name-value pairs.
pub fn read_metrics() -> Vec<(String, f64)> {
    let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let mut metrics = vec![("system/cpus_total".to_owned(), cpus as f64)];
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    metrics.extend(parse_loadavg(&read("/proc/loadavg")));
    metrics.extend(parse_meminfo(&read("/proc/meminfo")));
    metrics
}

fn parse_loadavg(text: &str) -> Vec<(String, f64)> {
    let names = ["1min", "5min", "15min"].iter().zip(text.split_whitespace());
    names.filter_map(|(name, load)| Some((format!("system/load_{name}"), load.parse().ok()?))).collect()
}

fn parse_meminfo(text: &str) -> Vec<(String, f64)> {
    let names = [("MemTotal:", "system/mem_total_bytes"), ("MemFree:", "system/mem_free_bytes")];
    let find = |(field, name): (&str, &str)| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        let kibibytes: f64 = line.split_whitespace().next()?.parse().ok()?;
        Some((name.to_owned(), kibibytes * 1024.0))
    };
    names.into_iter().filter_map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loadavg_and_meminfo_are_parsed() {
        let loads = parse_loadavg("0.50 1.25 2.00 1/234 5678\n");
        assert_eq!(loads[0], ("system/load_1min".to_owned(), 0.5));
        assert_eq!(loads[2], ("system/load_15min".to_owned(), 2.0));
        let memory = parse_meminfo("MemTotal:       16 kB\nMemFree:   2 kB\nMemAvailable: 5 kB\n");
        let expected =
            [("system/mem_total_bytes".to_owned(), 16384.0), ("system/mem_free_bytes".to_owned(), 2048.0)];
        assert_eq!(memory, expected);
        assert!(
            super::parse_loadavg("nonsense").is_empty() && super::parse_meminfo("MemTotal: x").is_empty()
        );
    }
}
