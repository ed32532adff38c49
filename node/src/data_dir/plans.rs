//! Persists the bootstrap plan and the adoption record, so that both can resume after a crash.
//!
//! Both are [`records`]. All functions block on disk I/O.

use std::io;

use annulus_proto::v1;
use prost::Message;

use super::identity::DataDir;
use super::records;

pub(crate) const PLAN_FILE: &str = "birth";
pub(crate) const ADOPTION_FILE: &str = "adoption";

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
        records::read(self.disk.as_ref(), &self.dir, file).ok()
    }

    fn store_message(&self, file: &str, message: &impl Message) -> io::Result<()> {
        records::write(self.disk.as_ref(), &self.dir, file, message)
    }
}
