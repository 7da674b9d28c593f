//! The in-memory control store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;

use super::{ControlStore, StoreError, check_sizes};
use crate::control::parts::Parts;
use crate::mutex::locked;

/// An in-memory [`ControlStore`] for tests and simulation. Clones share the same contents.
#[derive(Clone, Debug, Default)]
pub struct MemoryControlStore(Arc<Mutex<Parts>>);

impl From<Parts> for MemoryControlStore {
    fn from(parts: Parts) -> Self {
        MemoryControlStore(Arc::new(Mutex::new(parts)))
    }
}

#[async_trait]
impl ControlStore for MemoryControlStore {
    async fn load(&self) -> Result<Parts, StoreError> {
        Ok(locked(&self.0).clone())
    }

    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
        check_sizes(&changes)?;
        let mut parts = locked(&self.0);
        for (name, value) in changes {
            match value {
                Some(value) => parts.insert(name, value),
                None => parts.remove(&name),
            };
        }
        Ok(())
    }

    async fn rewrite(&self) -> Result<(), StoreError> {
        // Memory keeps no earlier values.
        Ok(())
    }
}
