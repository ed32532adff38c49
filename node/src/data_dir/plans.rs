//! Persists the bootstrap plan and the adoption record, so that both can resume after a crash.
//!
//! ```text
//! file `bootstrap`  version u8 = 1 | crc32 of the rest u32 | Plan (protobuf)
//! file `adoption`   version u8 = 1 | crc32 of the rest u32 | Adoption (protobuf)
//! ```
//!
//! All functions block on disk I/O.

use std::io;

use annulus_proto::v1;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_types::limits::DECODE_BYTES;
use prost::Message;

use super::identity::DataDir;

const PLAN_FILE: &str = "birth";
const ADOPTION_FILE: &str = "adoption";
const VERSION: u8 = 1;

impl DataDir {
    /// Returns the stored bootstrap plan, if any. A plan for another cluster is ignored: it is left over from an `init`
    /// that lost a race.
    pub(crate) fn plan(&self) -> Option<v1::Plan> {
        let cluster = self.identity().cluster;
        let plan: v1::Plan = self.read_message(PLAN_FILE)?;
        (cluster.is_unset() || plan.cluster_id.as_ref() == cluster.0).then_some(plan)
    }

    pub(crate) fn store_plan(&self, plan: &v1::Plan) -> io::Result<()> {
        self.store_message(PLAN_FILE, plan)
    }

    /// Returns the most recently stored adoption, whichever node coordinates it.
    pub(crate) fn adoption(&self) -> Option<v1::Adoption> {
        let adoption: v1::Adoption = self.read_message(ADOPTION_FILE)?;
        (adoption.cluster_id.as_ref() == self.identity().cluster.0).then_some(adoption)
    }

    pub(crate) fn store_adoption(&self, adoption: &v1::Adoption) -> io::Result<()> {
        self.store_message(ADOPTION_FILE, adoption)
    }

    pub(crate) fn remove_adoption(&self) -> io::Result<()> {
        self.disk.remove_file(&self.dir.join(ADOPTION_FILE))
    }

    /// Returns `None` if the file is missing, unreadable or corrupt.
    fn read_message<M: Message + Default>(&self, file: &str) -> Option<M> {
        let bytes =
            read_file(self.disk.as_ref(), &self.dir.join(file), DECODE_BYTES as u64).ok()?;
        let (head, body) = bytes.split_at_checked(5)?;
        let crc = u32::from_be_bytes(head.get(1..5)?.try_into().ok()?);
        if head.first() != Some(&VERSION) || crc32fast::hash(body) != crc {
            return None;
        }
        M::decode(body).ok()
    }

    fn store_message(&self, file: &str, message: &impl Message) -> io::Result<()> {
        let body = message.encode_to_vec();
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
        bytes.extend_from_slice(&body);
        replace_file(self.disk.as_ref(), &self.dir, file, &bytes)
    }
}
