//! Change stamps: where a change event is in the source database's log and in its topic, and which of two is newer.
//!
//! Debezium sends changes in the order of the log, and after a restart sends the last ones again. So within a partition
//! the later message is newer, unless it is such a repetition. Across partitions, the log position decides.
//! A replica of MySQL or MariaDB has the same changes at other positions, so there the GTID precedes the position.
//!
//! Staged output and a mirror's state hold stamps, so their JSON is a stored format.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize, Serializer};

use super::datum::Datum;
use crate::connectors::source::kafka::Message;

/// How far commit times may contradict log positions before the log counts as replaced, as after a failover.
const MAX_CLOCK_STEP_MS: i64 = 5000;
/// Changes this far apart, by the clocks of both the database and the producer, need no comparable positions.
const DECISIVE_GAP_MS: i64 = 60_000;

/// The kind and the place of a change event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct ChangeStamp {
    pub(crate) kind: ChangeKind,
    pub(crate) partition: i32,
    pub(crate) offset: u64,
    /// The timestamp of the message.
    pub(crate) sent_ms: i64,
    /// When the change was committed, or the snapshot was taken.
    pub(crate) source_ms: Option<i64>,
    /// A checksum of the connector's name.
    pub(crate) log: u32,
    /// A checksum of the table's name, or 0 if the event has none.
    pub(crate) table: u32,
    pub(crate) position: Option<LogPosition>,
    /// Stored only if there is one, and never by release 0.4.0 or an earlier one.
    #[serde(default)]
    pub(crate) gtid: Option<Gtid>,
}

/// A global transaction ID of MySQL or MariaDB: a checksum of its origin, and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gtid(u32, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeKind {
    Snapshot,
    /// An insert or an update.
    Write,
    /// An update in PostgreSQL without the old row. It lacks the large values that it leaves unchanged.
    Partial,
    Delete,
    Tombstone,
    Truncate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LogPosition {
    /// PostgreSQL: the LSN of the previous commit, that of the change, and the transaction. 0 is unknown. The changes
    /// of concurrent transactions interleave, so their own LSNs are not in the order of the commits.
    Wal(u64, u64, u64),
    /// MySQL and MariaDB: the number of the file, the position of the event, the row in it, and the server.
    Binlog(u64, u64, u64, u64),
}

/// A mirror stores one for each key, so it is an array without names.
impl Serialize for ChangeStamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { kind, partition, offset, sent_ms, source_ms, log, table, position, gtid } = self;
        match gtid {
            None => (kind, partition, offset, sent_ms, source_ms, log, table, position).serialize(serializer),
            Some(_) => (kind, partition, offset, sent_ms, source_ms, log, table, position, gtid)
                .serialize(serializer),
        }
    }
}

impl ChangeStamp {
    pub(super) fn read(envelope: &Datum<'_>, message: &Message) -> Self {
        let source = envelope.get("source").unwrap_or(&Datum::Null);
        let lacks_old_row = envelope.get("before").and_then(Datum::members).is_none();
        let kind = match read_text(envelope, "op") {
            None => ChangeKind::Tombstone,
            Some("r") => ChangeKind::Snapshot,
            Some("d") => ChangeKind::Delete,
            Some("t") => ChangeKind::Truncate,
            Some("u") if lacks_old_row && is_from_postgres(envelope) => ChangeKind::Partial,
            Some(_) => ChangeKind::Write,
        };

        let checksum = |names: &[&str]| {
            let mut hasher = crc32fast::Hasher::new();
            for text in names.iter().filter_map(|name| read_text(source, name)) {
                hasher.update(text.as_bytes());
                hasher.update(&[0]);
            }
            hasher.finalize()
        };

        let (sent_ms, offset) = message.timestamp_and_offset();
        Self {
            kind,
            partition: message.partition(),
            offset,
            sent_ms,
            source_ms: read_number(source, "ts_ms").map(u64::cast_signed),
            log: checksum(&["name"]),
            table: checksum(&["db", "schema", "table"]),
            position: LogPosition::read(source),
            gtid: Gtid::read(source),
        }
    }

    /// Returns whether this change is newer than one that was read `earlier`, or `None` if nothing tells.
    pub(crate) fn is_newer(&self, earlier: &Self) -> Option<bool> {
        if self.partition == earlier.partition {
            return Some(!self.is_repetition_after(earlier));
        }

        let sent_gap_ms = self.sent_ms.saturating_sub(earlier.sent_ms);
        match (self.kind, earlier.kind) {
            (ChangeKind::Tombstone, ChangeKind::Tombstone | ChangeKind::Delete)
            | (ChangeKind::Delete, ChangeKind::Tombstone) => return Some(sent_gap_ms >= 0),
            (ChangeKind::Tombstone, _) | (_, ChangeKind::Tombstone) => {
                return (sent_gap_ms != 0).then_some(sent_gap_ms > 0);
            }
            _ => {}
        }

        let source_times = self.source_ms.zip(earlier.source_ms);
        let source_gap_ms = source_times.map_or(0, |(own, other)| own.saturating_sub(other));
        let is_later = source_gap_ms > 0;
        let clocks_agree = sent_gap_ms == 0 || is_later == (sent_gap_ms > 0);
        if clocks_agree && source_gap_ms.saturating_abs().min(sent_gap_ms.saturating_abs()) >= DECISIVE_GAP_MS
        {
            return Some(is_later);
        }

        let is_newer = self.is_newer_in_log(earlier)?;
        let is_contradicted =
            is_newer != is_later && clocks_agree && source_gap_ms.saturating_abs() > MAX_CLOCK_STEP_MS;
        (!is_contradicted).then_some(is_newer)
    }

    /// Returns a key that sorts most changes of one log into its order.
    pub(crate) fn sort_key(&self) -> Option<[u64; 4]> {
        // A change of the primary key is a deletion and an insert at one position.
        let rank = match self.kind {
            ChangeKind::Snapshot | ChangeKind::Delete => 0,
            _ => 1,
        };
        Some(match self.position? {
            LogPosition::Wal(0, lsn, _) => [lsn, 0, 0, rank],
            LogPosition::Wal(commit, lsn, _) => [commit, lsn, 0, rank],
            LogPosition::Binlog(file, position, row, _) => [file, position, row, rank],
        })
    }

    /// Returns whether both changes may be to the same table of the source.
    pub(crate) fn shares_table(&self, other: &Self) -> bool {
        self.table == other.table || self.table == 0 || other.table == 0
    }

    /// A repetition that goes unnoticed does no harm, because all later changes are then repeated too.
    fn is_repetition_after(&self, earlier: &Self) -> bool {
        let Some((own, other)) = self.position.zip(earlier.position) else { return false };
        let has_snapshot = self.kind == ChangeKind::Snapshot || earlier.kind == ChangeKind::Snapshot;
        if self.log != earlier.log || has_snapshot || self.source_ms > earlier.source_ms {
            return false;
        }
        if let Some(order) = self.compare_transactions(earlier) {
            return order.is_lt();
        }

        // A lower position may be that of a replica. A truncate is not applied twice, so it must outlast repetitions.
        let may_be_on_replica = matches!(own, LogPosition::Binlog(..))
            && self.source_ms == earlier.source_ms
            && earlier.kind != ChangeKind::Truncate;
        !may_be_on_replica
            && own.compare(other) == Some(Ordering::Less)
            // The rows of a compressed transaction in MySQL share a position, and their numbers recur.
            && own.reach() < other.reach()
    }

    /// Returns the order of two different transactions, if their GTIDs give it.
    fn compare_transactions(&self, earlier: &Self) -> Option<Ordering> {
        let (Gtid(origin, number), Gtid(other_origin, other_number)) = self.gtid.zip(earlier.gtid)?;
        (origin == other_origin && number != other_number).then(|| number.cmp(&other_number))
    }

    fn is_newer_in_log(&self, earlier: &Self) -> Option<bool> {
        let own = self.position?;
        let other = earlier.position?;
        if self.log != earlier.log {
            return None;
        }

        // A transaction is in one file, unless two servers have sent it.
        if self.gtid.is_some() && self.gtid == earlier.gtid && own.reach().0 != other.reach().0 {
            return None;
        }

        // A transaction that is open during a snapshot has changes before its position, which are sent after it.
        let by_reach = own.reach().cmp(&other.reach());
        let by_sending = self.sent_ms.cmp(&earlier.sent_ms);
        let order = match (self.kind, earlier.kind) {
            (ChangeKind::Snapshot, ChangeKind::Snapshot) => by_reach.then(by_sending),
            (_, ChangeKind::Snapshot) if by_reach.is_gt() => by_reach,
            (ChangeKind::Snapshot, _) if by_reach.is_lt() => by_reach,
            (_, ChangeKind::Snapshot) => by_sending.then(by_reach),
            (ChangeKind::Snapshot, _) => by_sending.then(by_reach).then(Ordering::Less),
            (own_kind, other_kind) => {
                let deletion_first =
                    (other_kind == ChangeKind::Delete).cmp(&(own_kind == ChangeKind::Delete));
                let by_log = self.compare_transactions(earlier).or_else(|| own.compare(other))?;
                by_log.then(deletion_first).then(by_sending)
            }
        };
        Some(order.is_ge())
    }
}

impl Gtid {
    /// Reads MySQL's `uuid:number` or MariaDB's `domain-server-number`.
    fn read(source: &Datum<'_>) -> Option<Self> {
        let text = read_text(source, "gtid")?;
        let (origin, number) = text.rsplit_once(':').or_else(|| text.rsplit_once('-'))?;

        // The servers of a replication group share a UUID, and each takes its numbers from a block of its own.
        let origin = format!("{origin} {}", read_number(source, "server_id").unwrap_or(0));
        Some(Self(crc32fast::hash(origin.as_bytes()), number.parse().ok()?))
    }
}

impl LogPosition {
    fn read(source: &Datum<'_>) -> Option<Self> {
        match read_text(source, "connector") {
            Some("postgresql") => Self::read_wal(source),
            Some("mysql" | "mariadb") => Self::read_binlog(source),
            Some(_) => None,
            None => Self::read_wal(source).or_else(|| Self::read_binlog(source)),
        }
    }

    /// An incremental snapshot has only `sequence`, and old connectors have only `lsn`.
    fn read_wal(source: &Datum<'_>) -> Option<Self> {
        let sequence: Option<[Option<&str>; 2]> =
            read_text(source, "sequence").and_then(|text| serde_json::from_str(text).ok());
        let [commit, lsn] = sequence.unwrap_or_default().map(|text| text?.parse::<u64>().ok());

        let lsn = read_number(source, "lsn").or(lsn)?;
        Some(Self::Wal(commit.unwrap_or(0), lsn, read_number(source, "txId").unwrap_or(0)))
    }

    fn read_binlog(source: &Datum<'_>) -> Option<Self> {
        let file = read_text(source, "file")?.rsplit_once('.')?.1.parse().ok()?;
        let row = read_number(source, "row").unwrap_or(0);
        Some(Self::Binlog(
            file,
            read_number(source, "pos")?,
            row,
            read_number(source, "server_id").unwrap_or(0),
        ))
    }

    /// Returns a place in the log at or before the change's commit.
    fn reach(self) -> (u64, u64) {
        match self {
            Self::Wal(commit, lsn, _) => (0, commit.max(lsn)),
            Self::Binlog(file, position, ..) => (file, position),
        }
    }

    /// Returns `None` for positions in different logs.
    fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Wal(commit, lsn, transaction), Self::Wal(other_commit, other_lsn, other_transaction)) => {
                // A connector that restarts within a transaction may name another previous commit.
                Some(if transaction != 0 && transaction == other_transaction {
                    lsn.cmp(&other_lsn)
                } else if commit == 0 || other_commit == 0 {
                    self.reach().cmp(&other.reach())
                } else {
                    (commit, lsn).cmp(&(other_commit, other_lsn))
                })
            }
            (Self::Binlog(.., row, server), Self::Binlog(.., other_row, other_server))
                if server == other_server =>
            {
                Some((self.reach(), row).cmp(&(other.reach(), other_row)))
            }
            _ => None,
        }
    }
}

pub(super) fn is_from_postgres(envelope: &Datum<'_>) -> bool {
    envelope.get("source").and_then(|source| read_text(source, "connector")) == Some("postgresql")
}

fn read_text<'d>(record: &'d Datum<'_>, name: &str) -> Option<&'d str> {
    match record.get(name)?.without_meaning() {
        Datum::Text(text) => Some(text),
        _ => None,
    }
}

fn read_number(record: &Datum<'_>, name: &str) -> Option<u64> {
    match record.get(name)?.without_meaning() {
        Datum::Int(number) => u64::try_from(*number).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(operation: &str, source: &Value) -> ChangeStamp {
        let text = json!({ "op": operation, "source": source }).to_string();
        ChangeStamp::read(
            &super::super::json::parse(text.as_bytes()).unwrap(),
            &Message::from_parts(None, None),
        )
    }

    fn wal(operation: &str, commit: Option<u64>, lsn: u64, transaction: u64) -> ChangeStamp {
        let sequence = json!([commit.map(|lsn| lsn.to_string()), lsn.to_string()]).to_string();
        read(operation, &json!({ "connector": "postgresql", "sequence": sequence, "txId": transaction }))
    }

    fn binlog(file: &str, position: u64, row: u64, server: u64) -> ChangeStamp {
        read(
            "u",
            &json!({ "connector": "mysql", "file": file, "pos": position, "row": row, "server_id": server }),
        )
    }

    #[test]
    fn the_log_orders_changes_of_different_partitions() {
        let sent_later = |stamp| ChangeStamp { sent_ms: 1, ..stamp };
        for (case, old, new) in [
            ("commits", sent_later(wal("d", Some(90), 110, 1)), wal("c", Some(120), 100, 2)),
            ("a restart within a transaction", wal("u", Some(90), 100, 1), wal("u", Some(80), 110, 1)),
            ("a new slot", wal("u", Some(90), 100, 1), wal("u", None, 200, 2)),
            ("a change of the key", sent_later(wal("d", Some(90), 100, 1)), wal("c", Some(90), 100, 1)),
            ("open during a snapshot", wal("r", None, 100, 2), sent_later(wal("u", None, 90, 1))),
            ("after a blocking snapshot", sent_later(wal("r", Some(50), 100, 1)), wal("u", Some(50), 110, 2)),
            ("a second snapshot", wal("u", Some(90), 100, 1), wal("r", None, 200, 2)),
            ("files", binlog("a.b.999999", 900, 0, 1), binlog("a.b.1000000", 4, 0, 1)),
            ("rows", binlog("b.1", 4, 0, 1), binlog("b.1", 4, 1, 1)),
        ] {
            let new = ChangeStamp { partition: 1, ..new };
            assert_eq!((new.is_newer(&old), old.is_newer(&new)), (Some(true), Some(false)), "{case}");
        }
    }

    #[test]
    fn without_a_common_log_only_the_partition_or_a_long_pause_decides() {
        let other = read("u", &json!({ "connector": "oracle", "lsn": 1 }));
        for (old, new) in [
            (other, other),
            (binlog("b.9", 4, 0, 1), binlog("b.1", 4, 0, 2)),
            (wal("u", Some(900), 910, 7), wal("u", Some(10), 20, 1)),
        ] {
            let old = ChangeStamp { source_ms: Some(0), ..old };
            let at = |partition, ms| ChangeStamp { partition, sent_ms: ms, source_ms: Some(ms), ..new };
            assert_eq!(at(0, 1).is_newer(&old), Some(true));
            assert_eq!(at(1, 10_000).is_newer(&old), None);
            assert_eq!(at(1, DECISIVE_GAP_MS).is_newer(&old), Some(true));
        }
    }

    #[test]
    fn only_an_evident_repetition_is_older_within_a_partition() {
        assert_eq!(wal("u", Some(10), 20, 1).is_newer(&wal("u", Some(30), 40, 2)), Some(false));
        assert_eq!(binlog("b.1", 4, 0, 1).is_newer(&binlog("b.1", 4, 5, 1)), Some(true));
    }

    #[test]
    fn changes_keep_their_order_when_debezium_moves_to_a_replica() {
        let stamp = |file: &str, gtid: Option<String>| {
            let source = json!({ "file": file, "pos": 4, "server_id": 1, "ts_ms": 1000, "gtid": gtid });
            read("u", &source)
        };

        for origin in
            ["0-1-", "3e11fa47-71ca-11e1-9e33-c80aa9429562:", "3e11fa47-71ca-11e1-9e33-c80aa9429562:tag:"]
        {
            let at = |file, number: u64| stamp(file, Some(format!("{origin}{number}")));
            for partition in [0, 1] {
                let last = ChangeStamp { partition, ..at("b.4", 10) };
                assert_eq!(at("b.1", 11).is_newer(&last), Some(true), "{origin}");
                assert_eq!(at("b.7", 9).is_newer(&last), Some(false), "{origin}");
                assert_eq!(at("b.1", 10).is_newer(&last), (partition == 0).then_some(true), "{origin}");
            }

            // Release 0.4.0 stored no GTID.
            assert_eq!(at("b.1", 11).is_newer(&stamp("b.4", None)), Some(true));
            let stored = serde_json::to_string(&at("b.1", 11)).unwrap();
            assert_eq!(serde_json::from_str::<ChangeStamp>(&stored).unwrap(), at("b.1", 11));
        }

        let truncate = ChangeStamp { kind: ChangeKind::Truncate, ..stamp("b.4", None) };
        assert_eq!(stamp("b.1", None).is_newer(&truncate), Some(false));
    }

    #[test]
    fn the_stored_form_is_stable() {
        let text = r#"["partial",0,0,0,null,0,0,{"wal":[10,20,1]}]"#;
        assert_eq!(serde_json::to_string(&wal("u", Some(10), 20, 1)).unwrap(), text);
        assert_eq!(serde_json::from_str::<ChangeStamp>(text).unwrap(), wal("u", Some(10), 20, 1));

        let text = r#"["partial",0,0,0,null,0,0,{"wal":[10,20,1]},[3567817543,7]]"#;
        let gtid = read("u", &json!({ "server_id": 1, "gtid": "0-1-7" })).gtid;
        let stamp = ChangeStamp { gtid, ..wal("u", Some(10), 20, 1) };
        assert_eq!(serde_json::to_string(&stamp).unwrap(), text);
        assert_eq!(serde_json::from_str::<ChangeStamp>(text).unwrap(), stamp);
    }
}
