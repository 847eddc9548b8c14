//! Fuzz target for the Arrow schema in the footer of a Parquet file.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tepui_streaming::source::list_durations;

use super::random::FuzzRng;
use super::{FuzzTarget, ensure};

/// What pyarrow writes for `wait: duration[us], n: int64`, and for `d: duration[ms]`.
const SCHEMAS: &[&str] = &[
    "/////7AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAIAAABMAAAABAAAAMz/\
     //8AAAECEAAAABwAAAAEAAAAAAAAAAEAAABuAAAACAAMAAgABwAIAAAAAAAAAUAAAAAQABQACAAGAAcADAAAABAA\
     EAAAAAAAARIQAAAAHAAAAAQAAAAAAAAABAAAAHdhaXQAAAYACAAGAAYAAAAAAAIAAAAAAA==",
    "/////3AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAEAAAAUAAAAEAAUAAgA\
     BgAHAAwAAAAQABAAAAAAAAESEAAAABgAAAAEAAAAAAAAAAEAAABkAAAABAAEAAQAAAAAAAAA",
];

/// Its inputs are the bytes within the Base64, so that mutations reach the offsets.
pub(super) struct ArrowSchemaTarget;

impl FuzzTarget for ArrowSchemaTarget {
    fn name(&self) -> &str {
        "parquet-arrow-schema"
    }

    fn generate(&mut self, seed: u64) -> Vec<u8> {
        STANDARD.decode(FuzzRng::new(seed).pick(SCHEMAS)).expect("the samples are Base64")
    }

    fn feed(&mut self, input: &[u8]) -> Result<String, String> {
        let Some(durations) = list_durations(&STANDARD.encode(input)) else {
            return Ok("invalid".to_owned());
        };
        ensure(4 * durations.len() <= input.len(), "there are more fields than offsets")?;
        Ok(durations.iter().take(8).map(|(name, unit)| format!("{} {unit};", name.len().min(8))).collect())
    }
}
