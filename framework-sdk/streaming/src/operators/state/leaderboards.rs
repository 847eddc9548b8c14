//! Leaderboards: the top groups of each window and partition, in a job that ranks groups while they change.
//!
//! A board holds only its members. Every other group of its partition ranks below the last of them, so the next members
//! are among the old ones and the changed groups. That fails only if a member falls below that cutoff; the groups of
//! its window are then scanned. Boards are not stored, so a new driver also begins with a scan.
//!
//! This only chooses the groups to emit. `output/group_ranker.rs` numbers them, in the same order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::ShardContent;
use crate::language::value::Value;
use crate::operators::groups::write_normalized_key;
use crate::operators::{Aggregator, GroupId, Overflow};

/// The start of a window, and a partition. A group never moves to another, because partitions depend only on keys.
type BoardId = (i64, Vec<Value>);

#[derive(Default)]
pub(super) struct Leaderboards {
    boards: BTreeMap<BoardId, Board>,
    has_scanned: bool,
}

/// The members, by their sort keys.
#[derive(Default)]
struct Board(BTreeMap<Vec<u8>, Member>);

/// The address of a group within its window, which unlike a [`GroupId`] outlasts a batch.
struct Member {
    shard: usize,
    key: Box<[u8]>,
}

struct Candidate {
    member: Member,
    /// `None` if the group takes no part in the ranking.
    sort_key: Option<Vec<u8>>,
}

/// What the changes of a batch have done to a board.
#[derive(PartialEq, Eq)]
enum Revision {
    Unchanged,
    Changed,
    /// A group that it does not know may belong on it.
    Incomplete,
}

impl Leaderboards {
    /// Takes the groups of each shard that have changed, and returns those to emit: the members of each board that has
    /// changed, and the changed groups that have no rank, so that a failed expression is reported. In a job without
    /// `rank`, it returns `changed`.
    pub(super) fn update(
        &mut self,
        aggregator: &Aggregator,
        shards: &[ShardContent],
        changed: Vec<Vec<GroupId>>,
    ) -> Result<Vec<Vec<GroupId>>, Overflow> {
        let Some(limit) = aggregator.output().find_rank_limit() else { return Ok(changed) };
        let mut reader = CandidateReader { aggregator, shards, row: Vec::new() };

        let mut due = vec![Vec::new(); shards.len()];
        let mut changes: BTreeMap<BoardId, Vec<Candidate>> = BTreeMap::new();
        for (shard, ids) in changed.into_iter().enumerate() {
            for id in ids {
                let found = reader.read(shard, id)?;
                if found.as_ref().is_none_or(|(_, candidate)| candidate.sort_key.is_none()) {
                    due[shard].push(id);
                }
                if let Some((board_id, candidate)) = found {
                    changes.entry(board_id).or_default().push(candidate);
                }
            }
        }

        for board_id in self.apply(changes, &mut reader, limit)? {
            for Member { shard, key } in self.boards.get(&board_id).iter().flat_map(|board| board.0.values())
            {
                due[*shard].extend(shards[*shard].groups.find(board_id.0, key));
            }
        }
        Ok(due)
    }

    /// Removes the boards of the windows that start by `cutoff_ms`.
    pub(super) fn remove_closed(&mut self, cutoff_ms: i64) {
        while let Some(first) = self.boards.first_entry().filter(|first| first.key().0 <= cutoff_ms) {
            first.remove();
        }
    }

    /// Brings the boards up to date, and returns those that may have changed.
    fn apply(
        &mut self,
        changes: BTreeMap<BoardId, Vec<Candidate>>,
        reader: &mut CandidateReader<'_>,
        limit: usize,
    ) -> Result<Vec<BoardId>, Overflow> {
        if !self.has_scanned {
            self.scan(reader, limit, i64::MIN..i64::MAX, |_| true)?;
            self.has_scanned = true;
            return Ok(changes.into_keys().collect());
        }

        let mut revised = Vec::new();
        let mut incomplete = BTreeSet::new();
        for (board_id, candidates) in changes {
            match self.boards.entry(board_id.clone()).or_default().revise(candidates, limit) {
                Revision::Unchanged => {}
                Revision::Changed => revised.push(board_id),
                Revision::Incomplete => {
                    self.boards.remove(&board_id);
                    incomplete.insert(board_id);
                }
            }
        }

        if let Some((first, last)) = incomplete.first().zip(incomplete.last()) {
            let starts = first.0..last.0.saturating_add(1);
            self.scan(reader, limit, starts, |board_id| incomplete.contains(board_id))?;
        }
        revised.extend(incomplete);
        Ok(revised)
    }

    /// Builds the wanted boards of the windows that start in `starts`.
    fn scan(
        &mut self,
        reader: &mut CandidateReader<'_>,
        limit: usize,
        starts: Range<i64>,
        is_wanted: impl Fn(&BoardId) -> bool,
    ) -> Result<(), Overflow> {
        for (shard, content) in reader.shards.iter().enumerate() {
            for (_, id) in content.groups.list_starts(starts.clone()) {
                if let Some((board_id, candidate)) = reader.read(shard, id)?
                    && is_wanted(&board_id)
                {
                    self.boards.entry(board_id).or_default().offer(candidate, limit);
                }
            }
        }
        Ok(())
    }
}

impl Board {
    /// Takes all groups of the board's partition that have changed.
    fn revise(&mut self, candidates: Vec<Candidate>, limit: usize) -> Revision {
        let cutoff = self.find_cutoff(limit).cloned();
        let members = self.0.len();
        let changed: BTreeSet<&[u8]> = candidates.iter().map(|candidate| &*candidate.member.key).collect();
        self.0.retain(|_, member| !changed.contains(&*member.key));

        let mut is_changed = self.0.len() < members;
        for candidate in candidates {
            is_changed |= self.offer(candidate, limit);
        }

        match cutoff {
            Some(old) if self.find_cutoff(limit).is_none_or(|new| *new > old) => Revision::Incomplete,
            _ if is_changed => Revision::Changed,
            _ => Revision::Unchanged,
        }
    }

    /// Adds a group that is no member if it ranks high enough, and returns whether it does.
    fn offer(&mut self, Candidate { member, sort_key }: Candidate, limit: usize) -> bool {
        let Some(sort_key) = sort_key.filter(|key| self.find_cutoff(limit).is_none_or(|cutoff| key < cutoff))
        else {
            return false;
        };

        self.0.insert(sort_key, member);
        if self.0.len() > limit {
            self.0.pop_last();
        }
        true
    }

    /// Returns the sort key of the last member, if the board is full.
    fn find_cutoff(&self, limit: usize) -> Option<&Vec<u8>> {
        if self.0.len() == limit { self.0.keys().next_back() } else { None }
    }
}

/// Evaluates the ranking's expressions for groups.
struct CandidateReader<'a> {
    aggregator: &'a Aggregator,
    shards: &'a [ShardContent],
    /// The last group's row, kept for its allocations.
    row: Vec<Value>,
}

impl CandidateReader<'_> {
    /// Returns `None` for a group whose partition has no value.
    fn read(&mut self, shard: usize, id: GroupId) -> Result<Option<(BoardId, Candidate)>, Overflow> {
        let table = &self.shards[shard].groups;
        let group = table.get(id);
        self.aggregator.fill_row(table.layout(), &group, &mut self.row)?;

        let output = self.aggregator.output();
        let Some(partition) = output.find_partition(&self.row) else { return Ok(None) };
        let mut sort_key = output.find_sort_key(&self.row);
        if let Some(sort_key) = &mut sort_key {
            // Ties go by the groups' keys.
            write_normalized_key(group.key, sort_key);
        }

        let member = Member { shard, key: group.key.into() };
        Ok(Some(((group.start_ms, partition), Candidate { member, sort_key })))
    }
}
