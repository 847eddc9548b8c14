//! Masters that come into a local cluster later, move to other ports, or lose their disks: what they are started with, and their folders.
//! Starts nothing.

use std::fs;

use anyhow::Context;

use super::{LocalCluster, Node, Place};

impl LocalCluster {
    /// Lays out a further master, without starting it: one that comes into the cluster through those that there are.
    ///
    /// # Errors
    /// When no ports can be had.
    pub fn add_master(&mut self) -> anyhow::Result<usize> {
        let (api, peer) = (self.ports.reserve_any()?, self.ports.reserve_any()?);
        let (index, secret) = (self.masters.len(), self.secret_file());
        let mut node = Node::new(&self.options, "master", index + 1, api, &secret, Place::default());
        node.peer_port = Some(peer);
        let own = ["--peer-port".to_owned(), peer.to_string(), "--join".to_owned(), self.contacts(index)];
        node.arguments.extend(own.into_iter().chain(self.options.master_args.iter().cloned()));
        self.masters.push(node);
        Ok(index)
    }

    /// Takes away all data of a master that does not run, as when its disk was lost.
    ///
    /// # Errors
    /// When it cannot be taken away.
    pub fn wipe_master(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.masters[index];
        anyhow::ensure!(node.has_ended(), "{} is running", node.name);
        // The folder itself may be where a disk is mounted.
        if !node.work_dir.exists() {
            return Ok(());
        }
        for entry in fs::read_dir(&node.work_dir)? {
            let path = entry?.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| format!("remove {}", path.display()))?;
        }
        Ok(())
    }

    /// Makes a master that does not run a new one at the same address: it has an empty folder, and comes into the cluster through the
    /// others. Its former number has to be removed.
    ///
    /// # Errors
    /// When its folder cannot be emptied.
    pub fn renew_master(&mut self, index: usize) -> anyhow::Result<()> {
        self.wipe_master(index)?;
        let contacts = self.contacts(index);
        let node = &mut self.masters[index];
        node.arguments.retain(|word| word != "--bootstrap");
        for flag in ["--node-id", "--masters", "--join", "--hostname"] {
            if let Some(at) = node.arguments.iter().position(|word| word == flag) {
                node.arguments.drain(at..(at + 2).min(node.arguments.len()));
            }
        }
        let reached = node.place.reached.to_string();
        node.arguments.extend(["--join".to_owned(), contacts, "--hostname".to_owned(), reached]);
        Ok(())
    }

    /// Gives a master other ports from its next start on, as if its folder had been carried to another host. Returns where it is then:
    /// `HOST:PEER_PORT/API_PORT`.
    ///
    /// # Errors
    /// When no ports can be had.
    pub fn move_master(&mut self, index: usize) -> anyhow::Result<String> {
        let (api, peer) = (self.ports.reserve_any()?, self.ports.reserve_any()?);
        let node = &mut self.masters[index];
        let host = node.place.reached;
        let there = format!("{host}:{peer}/{api}");
        let own = node.peer_port.map(|peer| {
            let port = node.address.rsplit(':').next().unwrap_or_default();
            format!("{host}:{peer}/{port}")
        });
        for (flag, value) in [("--port", api), ("--peer-port", peer)] {
            if let Some(at) = node.arguments.iter().position(|word| word == flag)
                && let Some(word) = node.arguments.get_mut(at + 1)
            {
                *word = value.to_string();
            }
        }
        if let (Some(at), Some(own)) = (node.arguments.iter().position(|word| word == "--masters"), own)
            && let Some(list) = node.arguments.get_mut(at + 1)
        {
            *list = list.replace(&own, &there);
        }
        node.address = format!("{host}:{api}");
        node.peer_port = Some(peer);
        Ok(there)
    }

    /// Where all masters but this one listen for each other, as others reach them.
    fn contacts(&self, but: usize) -> String {
        let others = self.masters.iter().enumerate().filter(|(index, _)| *index != but);
        let contacts: Vec<String> = others
            .filter_map(|(_, node)| Some(format!("{}:{}", node.place.reached, node.peer_port?)))
            .collect();
        contacts.join(",")
    }
}
