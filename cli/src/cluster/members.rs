//! Membership changes of a local cluster: adding a master, moving one to other ports, and simulating disk loss.
//!
//! These methods only change a master's arguments and work directory. They start no process.

use std::fs;

use anyhow::Context;

use super::{LocalCluster, Node, Place};

impl LocalCluster {
    /// Prepares an additional master that joins through the existing ones, and returns its index. Does not start it.
    ///
    /// # Errors
    /// Fails if no ports can be reserved.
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

    /// Deletes all data of a stopped master, simulating the loss of its disk.
    ///
    /// # Errors
    /// Fails if the master is running or the data cannot be deleted.
    pub fn wipe_master(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.masters[index];
        anyhow::ensure!(node.has_ended(), "{} is running", node.name);
        // The directory itself is kept, because it may be a mount point.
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

    /// Turns a stopped master into a new one at the same address, which starts with an empty directory and joins
    /// through the others. The caller must remove its former node ID from the cluster.
    ///
    /// # Errors
    /// Fails if its directory cannot be emptied.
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

    /// Assigns new ports to a master from its next start on, as if its directory had been moved to another host.
    /// Returns the new address as `HOST:PEER_PORT/API_PORT`.
    ///
    /// # Errors
    /// Fails if no ports can be reserved.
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

    /// Returns the advertised peer addresses of all masters except `but`, separated by commas.
    fn contacts(&self, but: usize) -> String {
        let others = self.masters.iter().enumerate().filter(|(index, _)| *index != but);
        let contacts: Vec<String> = others
            .filter_map(|(_, node)| Some(format!("{}:{}", node.place.reached, node.peer_port?)))
            .collect();
        contacts.join(",")
    }
}
