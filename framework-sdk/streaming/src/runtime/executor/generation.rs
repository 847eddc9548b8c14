//! Fencing state of an executor: the highest driver generation that it has served.
//!
//! The value is stored in the sandbox and never decreases, even if the process restarts. A driver of a lower generation
//! is stale.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tepui_std_ext::fs::{AtomicWrite, Durability};

use crate::storage::FileFault;

pub(crate) const GENERATION_FILE: &str = "stream-generation.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct GenerationFile {
    format: u32,
    generation: u64,
}

/// The highest generation seen.
#[derive(Debug)]
pub(crate) struct HighestGeneration {
    path: PathBuf,
    generation: u64,
}

impl HighestGeneration {
    /// Loads the value from the sandbox. A missing file means generation 0.
    pub(crate) fn load(sandbox: &Path) -> Result<Self, FileFault> {
        let path = sandbox.join(GENERATION_FILE);
        let generation = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(FileFault::io("read", &path)(error)),
            Ok(bytes) => {
                let content: GenerationFile =
                    serde_json::from_slice(&bytes).map_err(|e| FileFault::corrupt(&path, e.to_string()))?;
                if content.format != FORMAT {
                    let detail = format!("unsupported format {}, expected format {FORMAT}", content.format);
                    return Err(FileFault::corrupt(&path, detail));
                }
                content.generation
            }
        };
        Ok(Self { path, generation })
    }

    pub(super) fn get(&self) -> u64 {
        self.generation
    }

    /// Durably records `generation` before any work is done for it. Returns `false` if it is stale.
    pub(super) fn raise(&mut self, generation: u64) -> Result<bool, FileFault> {
        if generation <= self.generation {
            return Ok(generation == self.generation);
        }

        let content = serde_json::to_vec(&GenerationFile { format: FORMAT, generation })
            .map_err(|e| FileFault::corrupt(&self.path, e.to_string()))?;
        AtomicWrite::new(&self.path)
            .temp_path(self.path.with_extension("draft"))
            .durability(Durability::ContentOnly)
            .write(&content)
            .map_err(FileFault::io("write", &self.path))?;

        self.generation = generation;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generation_never_decreases() {
        let sandbox = tempfile::tempdir().unwrap();
        let mut highest = HighestGeneration::load(sandbox.path()).unwrap();
        assert_eq!(highest.get(), 0);
        assert!(highest.raise(3).unwrap());
        assert!(highest.raise(3).unwrap());
        assert!(!highest.raise(2).unwrap());
        let again = HighestGeneration::load(sandbox.path()).unwrap();
        assert_eq!(again.get(), 3);
        fs::write(sandbox.path().join(GENERATION_FILE), r#"{"format":4,"generation":9}"#).unwrap();
        assert!(HighestGeneration::load(sandbox.path()).unwrap_err().to_string().contains("format 4"));
    }
}
