//! Parsing of sizes in flags and files. As in Mesos, all units are binary: `4GB`, `4GiB` and `4g` are the same size.

const MIB_SHIFT: u32 = 20;

/// Error from parsing a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a valid size; expected a size such as 64KiB, 100MB or 1.5GiB")]
#[non_exhaustive]
pub struct SizeError(String);

/// Parses a size into bytes, rounding up. A number without a unit counts bytes.
///
/// # Errors
/// The text is not a size, or the size does not fit.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    parse_bytes(text.trim()).ok_or_else(|| SizeError(text.to_owned()))
}

/// Parses an amount of the resource `mem` or `disk` into MiB. A number without a unit counts MiB.
///
/// # Errors
/// As for [`parse`].
pub fn parse_mib(text: &str) -> Result<f64, SizeError> {
    match text.trim().parse::<f64>() {
        Ok(mib) if mib.is_finite() && mib >= 0.0 => Ok(mib),
        _ => Ok(parse(text)? as f64 / f64::from(1 << MIB_SHIFT)),
    }
}

fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number = number.trim_end();
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => return number.parse().ok(),
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => MIB_SHIFT,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return None,
    };

    let bytes = (number.parse::<f64>().ok()? * (1u64 << shift) as f64).ceil();
    (bytes.is_sign_positive() && bytes < u64::MAX as f64).then_some(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::Resources;

    #[test]
    fn all_spellings_of_a_unit_are_binary() {
        for text in ["1.5GiB", "1.5GB", "1.5g", "1536Mi", " 1536 MB ", "1572864kB", "1610612736B"] {
            assert_eq!((parse(text), parse_mib(text)), (Ok(3 << 29), Ok(1536.0)), "{text}");
        }
        assert_eq!((parse("7"), parse_mib("7")), (Ok(7), Ok(7.0)));
        for bad in ["", "GB", "1.5B", "-1", "-0.0001k", "1,5g", "4GiBs", "nan", "inf", "16777216TB"] {
            assert!(parse(bad).is_err() && parse_mib(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_mem_and_disk_take_units() {
        assert_eq!(Resources::parse("mem(a):4GiB;disk:1g").unwrap().to_string(), "disk:1024;mem(a):4096");
        assert!(Resources::parse("cpus:500m").is_err());
    }
}
