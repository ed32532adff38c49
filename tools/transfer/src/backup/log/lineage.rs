//! Keeps the states of a cluster that was rolled back apart from those that it has lost.
//!
//! Every writer compares its cut with the newest stored states. After a rollback, a destination without a log begins a
//! new history. A destination with a log refuses the cluster, because it holds the only copy of the lost writes.
//!
//! Invariants:
//! - The stored states are read before the cut is taken, so a concurrent writer never looks like a rollback.
//! - A refusal leaves a file, so it outlasts the evidence for it.

use annulus_client::Error;
use annulus_proto::v1::NodeBoots;
use annulus_types::ClusterId;

use super::listing::newest_step;
use super::mark::{History, Mark, Moment};
use super::names::{StepId, rollback_name};
use super::step::Step;
use crate::backup::dest::{Content, Dest, Place, damage};
use crate::backup::{boots, catalog};

/// Release 0.1.5 records neither boots nor rollbacks, so this many of its backups are read to find one that does.
const MAX_LOOK_BACK: usize = 16;

/// The newest states of one cluster in a destination.
#[derive(Debug, Default)]
pub struct Lineage {
    /// The end of the log and the newest backup, as far as they can be read.
    marks: Vec<Mark>,
    /// The end of the log, even if its manifest is damaged.
    end: Option<Moment>,
    /// The history that is known to have been rolled back.
    closed: Option<History>,
    /// Says why the log could not be read.
    pub warning: Option<String>,
}

impl Lineage {
    pub async fn load(dest: &Dest, cluster: ClusterId) -> Result<Self, Error> {
        let mut lineage = Self::default();
        let mut seen = 0;
        for id in dest.ids().await?.iter().rev() {
            match catalog::load(dest, id).await {
                Ok(Some(backup)) if backup.cluster.parse() == Ok(cluster) => {
                    seen += 1;
                    let has_boots = !backup.boots.is_empty();
                    if seen == 1 || has_boots {
                        lineage.marks.push(Mark::of(&backup));
                    }
                    if has_boots || seen == MAX_LOOK_BACK {
                        break;
                    }
                }
                Err(error) if file_problem(dest, &error).is_none() => return Err(error),
                _ => {}
            }
        }
        if let Err(error) = Box::pin(lineage.read_log(dest, cluster)).await {
            let Some(problem) = file_problem(dest, &error) else { return Err(error) };
            lineage.warning =
                Some(format!("cannot check that the cluster continues the log: {problem}"));
        }
        Ok(lineage)
    }

    async fn read_log(&mut self, dest: &Dest, cluster: ClusterId) -> Result<(), Error> {
        let step = newest_step(dest, cluster).await?;
        self.end = step.as_ref().map(StepId::moment);
        if let Some(history) = self.history()
            && !matches!(rollback_file(dest, history).read(0).await?, Content::Missing)
        {
            self.closed = Some(history);
        }
        if let Some(step) = step {
            self.marks.push(Step::load(dest, &step).await?.to);
        }
        Ok(())
    }

    fn history(&self) -> Option<History> {
        self.marks.iter().map(Mark::moment).chain(self.end).map(|moment| moment.history).max()
    }

    /// Gives a new cut its history in the destination, or refuses it. `nodes` are the boots that came with the cut.
    pub async fn admit(
        &self,
        dest: &Dest,
        mark: &mut Mark,
        nodes: &[NodeBoots],
    ) -> Result<(), Error> {
        let Some(history) = self.history() else { return Ok(()) };
        mark.history = mark.history.after_rollbacks(history.rollbacks());
        let is_lost = |old: &Mark| {
            mark.is_rolled_back_from(old)
                || (mark.history == old.history && boots::have_lost(nodes, &old.boots))
        };
        let is_rolled_back = self.closed == Some(mark.history)
            || self.end.is_some_and(|end| mark.moment().state() < end.state())
            || self.marks.iter().any(is_lost);
        if is_rolled_back && (self.end.is_some() || self.closed.is_some()) {
            return Err(Self::close(dest, history).await);
        }
        mark.history = mark.history.after_rollbacks(is_rolled_back.into());
        Ok(())
    }

    /// Records that the log continues to an admitted `mark`.
    pub fn extend(&mut self, mark: &Mark) {
        self.end = Some(mark.moment());
        self.marks = vec![mark.clone()];
    }

    /// Records in the destination that `history` was rolled back, and returns the refusal.
    pub async fn close(dest: &Dest, history: History) -> Error {
        let file = rollback_file(dest, history);
        let text = "The cluster was rolled back, so it may add no backups or steps here. Delete this file only \
                    if the cluster has all the writes of this log, for example because a copy of it was refused.\n";
        let record = match file.write(text.into()).await {
            Ok(()) => format!("see {}", file.name),
            Err(error) => format!("this could not be recorded: {}", error.kind),
        };
        let message = format!(
            "the cluster was rolled back, so it does not continue the log in {}; keep that destination for a \
             restore, use a new one for both the log and the backups, and rebuild any standby ({record})",
            dest.name
        );
        Error::bad_request("dest", message)
    }
}

fn rollback_file(dest: &Dest, history: History) -> Place {
    dest.log().join(&rollback_name(history))
}

/// A file that is damaged or inaccessible must not stop new backups.
fn file_problem<'a>(dest: &Dest, error: &'a Error) -> Option<&'a str> {
    damage(error).or_else(|| dest.obstacle(error))
}
