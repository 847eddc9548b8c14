//! Copy-on-write wrapper for a large, rarely changed field of a record.
//!
//! Clones of the record share the field, so cloning does not copy it and comparing clones does not read it. It encodes
//! exactly like the wrapped message.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};

/// A reference-counted, copy-on-write protobuf message.
#[derive(Clone, Debug, Default)]
pub struct Shared<T>(Arc<T>);

impl<T> From<T> for Shared<T> {
    fn from(message: T) -> Self {
        Shared(Arc::new(message))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl<T: Message + Clone> Message for Shared<T> {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        T::merge_field(self, tag, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        T::clear(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::agent_info;

    #[test]
    fn encodes_like_the_message_and_copies_on_write() {
        let (info, other) = (agent_info("a", "cpus:1"), agent_info("b", "cpus:2"));
        let mut shared = Shared::from(info.clone());
        assert_eq!(shared.encode_to_vec(), info.encode_to_vec());
        assert_eq!(Shared::decode(info.encode_to_vec().as_slice()).as_ref(), Ok(&shared));
        let copy = shared.clone();
        shared.clear();
        shared.merge(other.encode_to_vec().as_slice()).unwrap();
        assert_eq!((&*shared, &*copy), (&other, &info));
        assert_ne!(shared, copy);
    }
}
