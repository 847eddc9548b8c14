//! Fuzz targets for what a stream's Kafka client decodes itself: the record batches of a fetch, and the response of an
//! OAuth token endpoint.

use std::ops::Range;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krafka::__private::protocol::{Record, RecordBatch, RecordBatchHeader};
use krafka::__private::util::crc32c;
use krafka::Compression;
use reqwest::StatusCode;
use tepui_streaming::source::{read_record_batches, read_token_response};

use super::random::FuzzRng;
use super::{FuzzTarget, ensure};

const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
/// Generated batches span ten offsets each.
const OFFSETS: Range<u64> = 3..45;
/// The producer and the first offset of each aborted transaction.
const ABORTED: [(i64, i64); 2] = [(1, 0), (2, 20)];
/// Where a batch has its checksum, which covers the rest of it.
const CHECKSUM: Range<usize> = 17..21;

/// Text of a response that no error may show.
const SECRET: &str = "hunter2";
const RESPONSES: &[&str] = &[
    r#"{"access_token":"hunter2","token_type":"Bearer","expires_in":3600}"#,
    r#"{"access_token":"e30.eyJleHAiOjEwNjB9.hunter2","expires_in":"90"}"#,
    r#"{"error":"invalid_client","error_description":"hunter2"}"#,
    r#"{"exp":1060.5,"sub":"hunter2"}"#,
];
const LIFETIMES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);

pub(super) fn targets() -> Vec<Box<dyn FuzzTarget>> {
    vec![Box::new(BatchTarget), Box::new(TokenTarget)]
}

/// Fuzz target for record batches. It also fixes up their checksums, so that mutations reach the records.
struct BatchTarget;

impl FuzzTarget for BatchTarget {
    fn name(&self) -> &str {
        "kafka-batches"
    }

    fn generate(&mut self, seed: u64) -> Vec<u8> {
        let mut rng = FuzzRng::new(seed);
        let mut log = Vec::new();
        for base_offset in [0, 10, 20, 30, 40] {
            if rng.percent(70) {
                let batch = generate_batch(&mut rng, base_offset);
                log.extend_from_slice(&batch.encode().expect("a small batch can be encoded"));
            }
        }
        log
    }

    fn relative_cost(&self) -> u64 {
        20
    }

    fn feed(&mut self, input: &[u8]) -> Result<String, String> {
        check_batches(input)?;
        check_batches(&fix_checksums(input))
    }
}

fn generate_batch(rng: &mut FuzzRng, base_offset: i64) -> RecordBatch {
    let mut batch = RecordBatch::new();
    batch.base_offset = base_offset;
    batch.last_offset_delta = 9;
    batch.producer_id = *rng.pick(&[-1, 1, 2]);
    batch.attributes.is_transactional = batch.producer_id > 0;

    if batch.attributes.is_transactional && rng.percent(30) {
        // The marker of an abort or a commit.
        let key = vec![0, 0, 0, *rng.pick(&[0_u8, 1])];
        batch.attributes.is_control_batch = true;
        batch.add_record(Record::new(Some(key.into()), None));
        return batch;
    }

    for delta in 0..10 {
        if rng.percent(40) {
            let value = rng.percent(90).then(|| rng.bytes(12).into());
            let record = Record::new(Some(rng.bytes(3).into()), value).with_header("h", rng.bytes(3));
            batch.add_record(record.with_offset_delta(delta).with_timestamp_delta(rng.signed()));
        }
    }
    batch.with_compression(*rng.pick(&CODECS))
}

fn fix_checksums(input: &[u8]) -> Vec<u8> {
    let mut log = input.to_vec();
    let mut start = 0;
    while let Ok(header) = RecordBatchHeader::peek(&log[start..])
        && let Some(batch) = log.get_mut(start..start + header.total_size())
    {
        let checksum = crc32c(&batch[CHECKSUM.end..]);
        batch[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
        start += batch.len();
    }
    log
}

/// The messages must depend neither on how a plan divides the offsets, nor on where a response ends.
fn check_batches(log: &[u8]) -> Result<String, String> {
    let (whole, next) = match read_record_batches(log, &ABORTED, OFFSETS) {
        Ok(read) => read,
        Err(error) => return Ok(error),
    };
    ensure((OFFSETS.start..=OFFSETS.end).contains(&next), "the cursor has left its range")?;
    ensure(whole.is_sorted(), "the messages are out of order")?;
    ensure(
        whole.iter().all(|offset| (OFFSETS.start..next).contains(offset)),
        "a message is outside the offsets that were read",
    )?;

    let mut rng = FuzzRng::from_bytes(log);
    let middle = OFFSETS.start + rng.seed() % (OFFSETS.end - OFFSETS.start);
    let mut parts = read_record_batches(log, &ABORTED, OFFSETS.start..middle)?.0;
    parts.extend(read_record_batches(log, &ABORTED, middle..OFFSETS.end)?.0);
    ensure(parts == whole, "two ranges give other messages than one")?;

    let (early, reached) = read_record_batches(&log[..rng.below(log.len() + 1)], &ABORTED, OFFSETS)?;
    ensure(
        early.iter().eq(whole.iter().filter(|offset| **offset < reached)),
        "a truncated response gives other messages",
    )?;
    Ok(format!("read {}", "m".repeat(whole.len().min(8))))
}

/// Fuzz target for token responses. Each input also serves as the claims of a JWT.
struct TokenTarget;

impl FuzzTarget for TokenTarget {
    fn name(&self) -> &str {
        "oauth-token"
    }

    fn generate(&mut self, seed: u64) -> Vec<u8> {
        FuzzRng::new(seed).pick_str(RESPONSES).as_bytes().to_vec()
    }

    fn dictionary(&self) -> &[&'static str] {
        &[
            "\"expires_in\":",
            "\"exp\":",
            "\"error\":",
            "\\u0001",
            ".",
            "-",
            "1e308",
            "18446744073709551615",
            SECRET,
        ]
    }

    fn feed(&mut self, input: &[u8]) -> Result<String, String> {
        let with_claims = format!(r#"{{"access_token":"e30.{}.c2ln"}}"#, URL_SAFE_NO_PAD.encode(input));
        check_response(StatusCode::OK, with_claims.as_bytes())?;
        check_response(StatusCode::UNAUTHORIZED, input)?;
        check_response(StatusCode::OK, input)
    }
}

fn check_response(status: StatusCode, body: &[u8]) -> Result<String, String> {
    let (token, lifetime) = match read_token_response(status, body) {
        Ok(issued) => issued,
        Err(error) => {
            ensure(!error.contains(SECRET), "an error quotes the response")?;
            return Ok(error);
        }
    };

    // A control character would end the token in the SASL message.
    let is_printable = token.bytes().all(|byte| byte.is_ascii_graphic());
    ensure(!token.is_empty() && is_printable, "the token cannot be sent")?;
    ensure(status.is_success(), "an error response gives a token")?;
    ensure(LIFETIMES.contains(&lifetime), "the lifetime is out of bounds")?;
    Ok("token".to_owned())
}
