//! Record codec for everything that is persisted or sent: a format version, a checksum and a postcard body.
//!
//! Openraft's types are converted to this crate's own structs, so that upgrading openraft cannot change the disk
//! format. Decoding rejects unknown versions and checksum mismatches, and never panics.

use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::config::{NodeId, Peer};
use crate::membership::record::MemberRecord;
use crate::types::{
    Command, LeaderId, LogId, Membership, Payload, RaftEntry, StoredMembership, Vote, log_id,
};

/// Format version of newly written records.
pub(crate) const FORMAT_VERSION: u8 = 1;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("record is truncated")]
    Truncated,
    #[error("unknown format version {0}")]
    Version(u8),
    #[error("checksum does not match")]
    Checksum,
    #[error("failed to decode record: {0}")]
    Malformed(String),
}

/// Frames `body` as a record: the version, a checksum over version, `location` and body, then the body. `location` is a
/// log index or a key, so a record stored in the wrong location fails its checksum.
pub(crate) fn seal(location: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(5 + body.len());
    out.push(FORMAT_VERSION);
    out.extend_from_slice(&checksum(location, body).to_le_bytes());
    out.extend_from_slice(body);
    out
}

/// Verifies a record framed by `seal` and returns its body.
pub(crate) fn unseal(location: u64, bytes: &[u8]) -> Result<&[u8], CodecError> {
    let (header, body) = bytes.split_at_checked(5).ok_or(CodecError::Truncated)?;
    if header[0] != FORMAT_VERSION {
        return Err(CodecError::Version(header[0]));
    }
    if header[1..] != checksum(location, body).to_le_bytes() {
        return Err(CodecError::Checksum);
    }
    Ok(body)
}

fn checksum(location: u64, body: &[u8]) -> u32 {
    let mut prefix = [FORMAT_VERSION; 9];
    prefix[1..].copy_from_slice(&location.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&prefix), body)
}

/// Encodes one of this crate's structs. They have no field whose encoding can fail.
pub(crate) fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("encoding a record cannot fail")
}

/// Decodes one of this crate's structs. Trailing bytes are an error.
pub(crate) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, rest) = decode_prefix(bytes)?;
    if !rest.is_empty() {
        return Err(CodecError::Malformed(format!("{} trailing bytes", rest.len())));
    }
    Ok(value)
}

pub(crate) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    // `Display` omits the cause: for a truncated record it prints only "Pop".
    postcard::take_from_bytes(bytes).map_err(|e| CodecError::Malformed(format!("{e:?}")))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogIdRecord {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) index: u64,
}

impl From<LogId> for LogIdRecord {
    fn from(id: LogId) -> Self {
        LogIdRecord { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(r: LogIdRecord) -> Self {
        log_id(r.term, r.node, r.index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRecord {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) committed: bool,
}

impl From<Vote> for VoteRecord {
    fn from(v: Vote) -> Self {
        VoteRecord { term: v.leader_id.term, node: v.leader_id.node_id, committed: v.committed }
    }
}

impl From<VoteRecord> for Vote {
    fn from(r: VoteRecord) -> Self {
        Vote { leader_id: LeaderId { term: r.term, node_id: r.node }, committed: r.committed }
    }
}

/// A membership: one voter set (two during joint consensus) and the record of each member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    voters: Vec<Vec<NodeId>>,
    nodes: Vec<(NodeId, MemberRecord)>,
}

/// Legacy membership format, without incarnations. It is still written until the members are bound to their data
/// directories; see `membership/record.rs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LegacyMembershipRecord {
    voters: Vec<Vec<NodeId>>,
    nodes: Vec<(NodeId, Peer)>,
}

impl From<LegacyMembershipRecord> for MembershipRecord {
    fn from(r: LegacyMembershipRecord) -> Self {
        let nodes = r.nodes.into_iter().map(|(id, peer)| (id, MemberRecord::legacy(peer))).collect();
        MembershipRecord { voters: r.voters, nodes }
    }
}

impl MembershipRecord {
    /// Returns the legacy form that older builds can read, unless that would lose information.
    fn to_legacy(&self) -> Option<LegacyMembershipRecord> {
        let legacy =
            |(id, member): &(NodeId, MemberRecord)| member.is_legacy().then(|| (*id, member.peer.clone()));
        let nodes = self.nodes.iter().map(legacy).collect::<Option<_>>()?;
        Some(LegacyMembershipRecord { voters: self.voters.clone(), nodes })
    }
}

impl From<&Membership> for MembershipRecord {
    fn from(m: &Membership) -> Self {
        MembershipRecord {
            voters: m.get_joint_config().iter().map(|set| set.iter().copied().collect()).collect(),
            nodes: m.nodes().map(|(id, member)| (*id, member.clone())).collect(),
        }
    }
}

impl TryFrom<MembershipRecord> for Membership {
    type Error = CodecError;

    fn try_from(r: MembershipRecord) -> Result<Self, CodecError> {
        if r.voters.is_empty() && r.nodes.is_empty() {
            return Ok(Membership::default());
        }
        if r.voters.iter().any(Vec::is_empty) {
            return Err(CodecError::Malformed("a voter set is empty".to_owned()));
        }

        let nodes: std::collections::BTreeMap<NodeId, MemberRecord> = r.nodes.into_iter().collect();
        Membership::new(r.voters.into_iter().map(|v| v.into_iter().collect()).collect(), nodes)
            .map_err(|e| CodecError::Malformed(e.to_string()))
    }
}

/// A membership and the ID of the entry that introduced it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMembershipRecord {
    log_id: Option<LogIdRecord>,
    membership: MembershipRecord,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LegacyStoredMembershipRecord {
    log_id: Option<LogIdRecord>,
    membership: LegacyMembershipRecord,
}

impl From<LegacyStoredMembershipRecord> for StoredMembershipRecord {
    fn from(r: LegacyStoredMembershipRecord) -> Self {
        StoredMembershipRecord { log_id: r.log_id, membership: r.membership.into() }
    }
}

impl StoredMembershipRecord {
    /// Returns the legacy form that older builds can read, unless that would lose information.
    pub(crate) fn to_legacy(&self) -> Option<LegacyStoredMembershipRecord> {
        Some(LegacyStoredMembershipRecord { log_id: self.log_id, membership: self.membership.to_legacy()? })
    }
}

impl From<&StoredMembership> for StoredMembershipRecord {
    fn from(m: &StoredMembership) -> Self {
        StoredMembershipRecord {
            log_id: m.log_id().as_ref().map(|id| LogIdRecord::from(*id)),
            membership: m.membership().into(),
        }
    }
}

impl TryFrom<StoredMembershipRecord> for StoredMembership {
    type Error = CodecError;

    fn try_from(r: StoredMembershipRecord) -> Result<Self, CodecError> {
        Ok(StoredMembership::new(r.log_id.map(LogId::from), r.membership.try_into()?))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum EntryKind {
    Blank,
    Command {
        term: u64,
    },
    /// A [`LegacyMembershipRecord`].
    LegacyMembership,
    Membership,
}

#[derive(Serialize, Deserialize)]
struct EntryHeader {
    id: LogIdRecord,
    kind: EntryKind,
}

/// Encodes a log entry as a record whose checksum covers its index.
pub(crate) fn encode_entry(entry: &RaftEntry) -> Vec<u8> {
    let id = LogIdRecord::from(entry.log_id);
    let header = |kind| to_bytes(&EntryHeader { id, kind });
    let body = match &entry.payload {
        EntryPayload::Blank => header(EntryKind::Blank),
        EntryPayload::Normal(command) => {
            [header(EntryKind::Command { term: command.term }).as_slice(), &command.bytes].concat()
        }
        EntryPayload::Membership(m) => {
            let record = MembershipRecord::from(m);
            match record.to_legacy() {
                Some(legacy) => [header(EntryKind::LegacyMembership), to_bytes(&legacy)].concat(),
                None => [header(EntryKind::Membership), to_bytes(&record)].concat(),
            }
        }
    };
    seal(id.index, &body)
}

/// Returns whether an encoded entry is marked as holding a membership, without verifying it.
pub(crate) fn is_membership_entry(bytes: &[u8]) -> bool {
    decode_prefix::<EntryHeader>(bytes.get(5..).unwrap_or_default())
        .is_ok_and(|(header, _)| matches!(header.kind, EntryKind::LegacyMembership | EntryKind::Membership))
}

pub(crate) fn decode_entry(index: u64, bytes: &[u8]) -> Result<RaftEntry, CodecError> {
    let (header, rest) = decode_prefix::<EntryHeader>(unseal(index, bytes)?)?;
    if header.id.index != index {
        return Err(CodecError::Malformed(format!("entry {} is stored at index {index}", header.id.index)));
    }

    let payload: Payload = match header.kind {
        EntryKind::Blank if rest.is_empty() => EntryPayload::Blank,
        EntryKind::Blank => return Err(CodecError::Malformed("blank entry with a payload".to_owned())),
        EntryKind::Command { term } => {
            EntryPayload::Normal(Command { term, bytes: Bytes::copy_from_slice(rest) })
        }
        EntryKind::LegacyMembership => {
            let record = MembershipRecord::from(from_bytes::<LegacyMembershipRecord>(rest)?);
            EntryPayload::Membership(record.try_into()?)
        }
        EntryKind::Membership => EntryPayload::Membership(from_bytes::<MembershipRecord>(rest)?.try_into()?),
    };
    Ok(RaftEntry { log_id: header.id.into(), payload })
}

/// Returns the approximate memory size of an entry in bytes.
pub(crate) fn entry_weight(entry: &RaftEntry) -> usize {
    96 + match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(command) => command.bytes.len(),
        EntryPayload::Membership(m) => 128 * m.nodes().count(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn entries() -> Vec<RaftEntry> {
        let peer = |n: u64| Peer { peer_addr: format!("h{n}:1"), api_addr: format!("h{n}:2") };
        let incarnation = |n: u64| (n > 2).then(crate::membership::record::Incarnation::generate);
        let member = |n: u64| MemberRecord { peer: peer(n), incarnation: incarnation(n), max_node_id: 9 };
        let nodes: BTreeMap<u64, MemberRecord> = (1..=4).map(|n| (n, member(n))).collect();
        let joint = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])];
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Command { term: 7, bytes: Bytes::new() }),
            EntryPayload::Normal(Command { term: 300, bytes: Bytes::from_static(b"\x00launch\xff") }),
            EntryPayload::Membership(Membership::new(joint, nodes).unwrap()),
        ];
        payloads
            .into_iter()
            .enumerate()
            .map(|(i, payload)| RaftEntry { log_id: log_id(7, 3, 10 + i as u64), payload })
            .collect()
    }

    #[test]
    fn entries_survive_the_round_trip() {
        for entry in entries() {
            let bytes = encode_entry(&entry);
            assert_eq!(decode_entry(entry.log_id.index, &bytes).unwrap(), entry);
        }
    }

    #[test]
    fn a_membership_of_an_earlier_version_is_read() {
        let peer = Peer { peer_addr: "a:1".to_owned(), api_addr: "a:2".to_owned() };
        let membership = LegacyMembershipRecord { voters: vec![vec![3]], nodes: vec![(3, peer.clone())] };
        let id = LogIdRecord { term: 1, node: 3, index: 5 };
        let header = to_bytes(&EntryHeader { id, kind: EntryKind::LegacyMembership });
        assert_eq!(header.last(), Some(&2), "the tag that the earlier version wrote");
        let body = [header, to_bytes(&membership)].concat();
        let entry = decode_entry(5, &seal(5, &body)).unwrap();
        let nodes = BTreeMap::from([(3, MemberRecord::legacy(peer))]);
        let expected = Membership::new(vec![BTreeSet::from([3])], nodes).unwrap();
        assert_eq!(entry.payload, EntryPayload::Membership(expected.clone()));
        assert_eq!(
            encode_entry(&entry),
            seal(5, &body),
            "it is re-encoded in the legacy format, for older builds"
        );
        let stored = LegacyStoredMembershipRecord { log_id: Some(id), membership };
        let stored = StoredMembership::try_from(StoredMembershipRecord::from(stored)).unwrap();
        assert_eq!(stored.membership(), &expected);
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for entry in entries() {
            let good = encode_entry(&entry);
            for byte in 0..good.len() {
                for bit in 0..8 {
                    let mut bad = good.clone();
                    bad[byte] ^= 1 << bit;
                    let got = decode_entry(entry.log_id.index, &bad);
                    assert!(got.is_err(), "byte {byte} bit {bit} of {entry:?} was not detected");
                }
            }
            for cut in 0..good.len() {
                assert!(decode_entry(entry.log_id.index, &good[..cut]).is_err());
            }
        }
    }

    #[test]
    fn an_entry_at_the_wrong_index_is_rejected() {
        let entry = &entries()[2];
        assert_eq!(decode_entry(99, &encode_entry(entry)).unwrap_err(), CodecError::Checksum);
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let mut bytes = encode_entry(&entries()[0]);
        bytes[0] = 9;
        assert_eq!(decode_entry(10, &bytes).unwrap_err(), CodecError::Version(9));
    }

    #[test]
    fn an_empty_voter_set_is_rejected() {
        let record = MembershipRecord { voters: vec![Vec::new()], nodes: vec![(1, MemberRecord::default())] };
        let error = CodecError::Malformed("a voter set is empty".to_owned());
        assert_eq!(Membership::try_from(record).unwrap_err(), error);
    }

    #[test]
    fn an_empty_membership_round_trips() {
        let record = StoredMembershipRecord::from(&StoredMembership::default());
        assert_eq!(StoredMembership::try_from(record).unwrap(), StoredMembership::default());
    }
}
