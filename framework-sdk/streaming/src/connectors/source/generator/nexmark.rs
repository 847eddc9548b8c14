//! NEXMark event generator: people register, open auctions and bid. It feeds the NEXMark queries, and gives realistic
//! data for trying a job.
//!
//! An event depends only on its number and the seed, so any range can be regenerated on any host and by later builds.
//!
//! It follows Apache Beam's generator, which is based on *NEXMark – A Benchmark for Queries over Data Streams* (Tucker,
//! Tufte, Papadimos, Maier; 2002). Of every 50 events, the first is a person, the next three are auctions and 46 are
//! bids. IDs start at 1000, and there are five categories. Three in four sellers and bidders are one *hot* person among
//! the newest hundred; the rest are any of the newest thousand. Half of the bids are for one hot auction among the
//! newest hundred; the rest are for any of that hundred.
//!
//! Differences from Beam:
//! - One record type has the columns of all three event kinds. Columns that do not apply are null.
//! - Email addresses, credit cards, descriptions, auction end times and padding are omitted. Records are about 50 bytes
//!   instead of 100 to 500, so rates are not comparable with other systems' benchmarks.
//! - Events never refer to a person or auction that does not exist yet, and event times advance evenly, so nothing is
//!   late.
//! - Prices, from 1 to 1,000,000, are equally likely in each power of ten and uniform within it, which avoids floating
//!   point.

use std::fmt::Write as _;

use crate::language::time::format_rfc3339_ms;

/// Length of the cycle of event kinds: one person, then auctions, then bids.
const CYCLE_EVENTS: u64 = 50;
const AUCTIONS_PER_CYCLE: u64 = 3;
const FIRST_ID: u64 = 1000;
const FIRST_CATEGORY: u64 = 10;
const CATEGORIES: u64 = 5;
/// One in this many people or auctions is hot.
const HOT_RATIO: u64 = 100;
const ACTIVE_PEOPLE: u64 = 1000;
const OPEN_AUCTIONS: u64 = 100;
/// The lowest price of each power of ten, in cents.
const PRICES: [u64; 6] = [100, 1_000, 10_000, 100_000, 1_000_000, 10_000_000];
const FIRST_NAMES: [&str; 8] = ["Ada", "Bela", "Clara", "David", "Emma", "Felix", "Greta", "Hugo"];
const LAST_NAMES: [&str; 8] = ["Adler", "Baker", "Cook", "Dyer", "Fisher", "Mason", "Smith", "Weaver"];
const STATES: [&str; 6] = ["AZ", "CA", "ID", "OR", "WA", "WY"];

/// Appends event `number`, from 0, as a line of CSV.
pub(super) fn write_event(text: &mut String, seed: u64, number: u64, time_ms: i64) {
    let mut rng = SplitMix64::for_event(seed, number);
    let cycle = number / CYCLE_EVENTS;
    let index = number % CYCLE_EVENTS;
    let time = format_rfc3339_ms(time_ms);

    // Writing to a String cannot fail.
    let _ = match index {
        0 => {
            let first = rng.pick(&FIRST_NAMES);
            let last = rng.pick(&LAST_NAMES);
            let state = rng.pick(&STATES);
            writeln!(text, "person,{},,,,{first} {last},{state},{time}", FIRST_ID + cycle)
        }
        1..=AUCTIONS_PER_CYCLE => {
            let seller = rng.person(cycle, 0);
            let price = rng.price();
            let auction = FIRST_ID + cycle * AUCTIONS_PER_CYCLE + index - 1;
            let category = FIRST_CATEGORY + rng.below(CATEGORIES);
            writeln!(text, "auction,{seller},{auction},{price},{category},,,{time}")
        }
        _ => {
            // The hot bidder differs from the hot seller.
            let bidder = rng.person(cycle, 1);
            let price = rng.price();
            let newest = cycle * AUCTIONS_PER_CYCLE + AUCTIONS_PER_CYCLE - 1;
            let auction = match rng.below(2) {
                0 => newest / HOT_RATIO * HOT_RATIO,
                _ => newest - rng.below(OPEN_AUCTIONS.min(newest + 1)),
            };
            writeln!(text, "bid,{bidder},{},{price},,,,{time}", FIRST_ID + auction)
        }
    };
}

/// Per-event PRNG: splitmix64 (Steele, Lea, Flood: *Fast splittable pseudorandom number generators*, 2014). It is
/// implemented here because a library's output may change between versions.
struct SplitMix64(u64);

impl SplitMix64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

    /// Seeds the generator so that the sequences of nearby events do not overlap.
    fn for_event(seed: u64, number: u64) -> Self {
        Self(Self(seed.wrapping_add(number.wrapping_mul(Self::STEP))).next_u64())
    }

    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(Self::STEP);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`.
    fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    fn pick(&mut self, from: &[&'static str]) -> &'static str {
        from[usize::try_from(self.below(from.len() as u64)).unwrap_or_default()]
    }

    fn price(&mut self) -> u64 {
        let min = PRICES[usize::try_from(self.below(PRICES.len() as u64)).unwrap_or_default()];
        min + self.below(9 * min)
    }

    /// Picks a person numbered at most `newest`. `hot` is the index of the hot person within each hundred.
    fn person(&mut self, newest: u64, hot: u64) -> u64 {
        let person = match self.below(4) {
            0 => newest - self.below(ACTIVE_PEOPLE.min(newest + 1)),
            _ => (newest / HOT_RATIO * HOT_RATIO + hot).min(newest),
        };
        FIRST_ID + person
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(seed: u64, number: u64) -> String {
        let mut text = String::new();
        write_event(&mut text, seed, number, 0);
        text.trim_end().to_owned()
    }

    #[test]
    fn generated_events_are_stable_across_releases() {
        assert_eq!(line(7, 50_000), "person,2000,,,,Ada Baker,WA,1970-01-01T00:00:00Z");
        assert_eq!(line(7, 50_001), "auction,2000,4000,3518118,12,,,1970-01-01T00:00:00Z");
        assert_eq!(line(7, 50_004), "bid,2000,3960,971,,,,1970-01-01T00:00:00Z");
        assert_ne!(line(8, 50_004), line(7, 50_004));
    }

    #[test]
    fn events_refer_only_to_existing_people_and_auctions() {
        let (mut people, mut auctions, mut bids) = (0, 0, 0);
        for number in 0..20_000 {
            let line = line(1, number);
            let fields: Vec<&str> = line.split(',').collect();
            assert_eq!(fields.len(), crate::language::job::NEXMARK_COLUMNS.len(), "{line}");
            let id = |index: usize| fields[index].parse::<u64>().unwrap() - FIRST_ID;
            match fields[0] {
                "person" => {
                    assert_eq!(id(1), people, "{line}");
                    people += 1;
                }
                "auction" => {
                    assert!(id(1) < people && id(2) == auctions, "{line}");
                    auctions += 1;
                }
                _ => {
                    assert!(id(1) < people && id(2) < auctions, "{line}");
                    assert!((100..100_000_000).contains(&fields[3].parse::<u64>().unwrap()), "{line}");
                    bids += 1;
                }
            }
        }
        assert_eq!((people, auctions, bids), (400, 1_200, 18_400));
    }
}
