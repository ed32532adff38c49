//! Counts splits, moves and merges, and shows their progress on stderr: bars on a terminal, or else a line per change.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};

use annulus_text::names::GroupNames;
use indicatif::{MultiProgress, ProgressBar};

use crate::commands::plan::{MERGE, MoveView, SPLIT};
use crate::output::progress_line;

const TEMPLATE: &str = "{bar:24} {wide_msg}";
/// A large cluster runs more moves at once than fit on a screen.
const MAX_MOVES_SHOWN: usize = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Count {
    pub(super) done: usize,
    left: usize,
}

/// The splits, moves and merges since the first update. Failed and cancelled ones do not count.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) splits: Count,
    pub(super) moves: Count,
    pub(super) merges: Count,
    /// The ids that had finished at the last update.
    finished: Option<BTreeSet<u64>>,
}

impl Tally {
    pub(super) fn update(&mut self, listed: &[MoveView], planned_splits: usize, due_merges: usize) {
        (self.splits.left, self.moves.left, self.merges.left) = (planned_splits, 0, due_merges);
        for step in listed {
            let count = match step.kind {
                SPLIT => &mut self.splits,
                MERGE => &mut self.merges,
                _ => &mut self.moves,
            };
            let is_new = self.finished.as_ref().is_some_and(|ids| !ids.contains(&step.id));
            count.done += usize::from(is_new && step.state == "done");
            count.left += usize::from(!step.has_finished());
        }
        let finished = listed.iter().filter(|step| step.has_finished());
        self.finished = Some(finished.map(|step| step.id).collect());
    }

    fn summary(&self) -> String {
        let of = |count: Count| format!("{} of {}", count.done, count.done + count.left);
        let merges = match self.merges.done + self.merges.left {
            0 => String::new(),
            _ => format!(", merges {}", of(self.merges)),
        };
        format!("splits {}, moves {}{merges}", of(self.splits), of(self.moves))
    }
}

/// The share of a move's copy that is done.
fn percent(step: &MoveView) -> u64 {
    match step.state {
        "planned" | "create" | "running" | "undo" => 0,
        "seed" => (step.bytes_done.saturating_mul(100) / step.bytes.max(1)).min(100),
        _ => 100,
    }
}

fn describe(step: &MoveView, names: &GroupNames) -> String {
    let group = names.name(step.group);
    let from = step.from.map(|node| format!(" from node {node}")).unwrap_or_default();
    let to = step.to.map(|node| format!(" to node {node}")).unwrap_or_default();
    let detail = match (step.waiting.as_str(), step.state) {
        // Round down, so that a long copy prints ten plain lines.
        ("", "seed") => format!(" {}%", percent(step) / 10 * 10),
        ("", _) => String::new(),
        (waiting, _) => format!(", waiting for {}", names.shorten(waiting)),
    };
    format!("{} {group}{from}{to}: {}{detail}", step.kind, step.state)
}

/// The unfinished steps to show: the running ones, or else the first planned one, which says what it is waiting for.
fn shown(listed: &[MoveView]) -> Vec<&MoveView> {
    let (planned, running): (Vec<&MoveView>, Vec<&MoveView>) =
        listed.iter().filter(|step| !step.has_finished()).partition(|step| step.state == "planned");
    let (mut steps, limit) =
        if running.is_empty() { (planned, 1) } else { (running, MAX_MOVES_SHOWN) };
    steps.truncate(limit);
    steps
}

/// The progress display. Bars are cleared on drop.
pub(super) struct Screen {
    /// The overall bar, followed by one bar per shown step.
    bars: Vec<ProgressBar>,
    terminal: Option<MultiProgress>,
    last_line: String,
}

impl Screen {
    pub(super) fn new() -> Self {
        let terminal = std::io::stderr().is_terminal().then(MultiProgress::new);
        Self { bars: Vec::new(), terminal, last_line: String::new() }
    }

    pub(super) fn show(&mut self, tally: &Tally, listed: &[MoveView], names: &GroupNames) {
        let done = tally.splits.done + tally.moves.done + tally.merges.done;
        let total = done + tally.splits.left + tally.moves.left + tally.merges.left;
        let mut rows = vec![((100 * done / total.max(1)) as u64, tally.summary())];
        rows.extend(shown(listed).into_iter().map(|step| (percent(step), describe(step, names))));
        self.draw(rows);
    }

    /// Replaces the progress with one message.
    pub(super) fn show_status(&mut self, message: String) {
        self.draw(vec![(0, message)]);
    }

    /// Draws rows of a percentage and a text.
    fn draw(&mut self, rows: Vec<(u64, String)>) {
        let Some(terminal) = &self.terminal else {
            let line = rows.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join("; ");
            if line != self.last_line {
                // A closed stderr is no reason to stop waiting.
                let _ = writeln!(std::io::stderr(), "{line}");
                self.last_line = line;
            }
            return;
        };
        self.bars.resize_with(rows.len(), || terminal.add(progress_line(TEMPLATE)));
        for (bar, (percent, text)) in self.bars.iter().zip(rows) {
            bar.set_length(100);
            bar.set_position(percent);
            bar.set_message(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;
    use annulus_proto::v1::MoveState::{Cancelled, CatchUp, Done, Planned, Seed};

    use super::*;
    use crate::testing::table;

    fn step(id: u64, state: v1::MoveState) -> MoveView {
        MoveView::from(&v1::Move {
            id,
            group: 10,
            to: Some(v1::MemberRoute { node: 4, replica: 0, learner: false }),
            state: state.into(),
            bytes: 200,
            bytes_done: 95,
            ..Default::default()
        })
    }

    #[test]
    fn tally_counts_each_step_that_completes_during_the_wait_once() {
        let mut tally = Tally::default();
        tally.update(&[step(1, Done), step(2, Seed), step(3, Planned)], 1, 0);
        assert_eq!(tally.summary(), "splits 0 of 1, moves 0 of 2");
        let split = v1::Split { id: 4, state: v1::SplitState::Done.into(), ..Default::default() };
        let listed = [step(1, Done), step(2, Done), step(3, Cancelled), MoveView::from(&split)];
        // The manager's history is bounded, so the last list is empty.
        for listed in [&listed[..], &listed[..], &[]] {
            tally.update(listed, 0, 0);
            assert_eq!(tally.summary(), "splits 1 of 1, moves 1 of 1");
        }
        let merge = v1::Merge { id: 5, state: v1::MergeState::Done.into(), ..Default::default() };
        tally.update(&[MoveView::from(&merge)], 0, 2);
        assert_eq!(tally.summary(), "splits 1 of 1, moves 1 of 1, merges 1 of 3");
    }

    #[test]
    fn running_moves_are_shown_with_their_progress() {
        let names = GroupNames::of(&table());
        let rows = |listed: &[MoveView]| -> Vec<String> {
            let row = |step| format!("{} {}", percent(step), describe(step, &names));
            shown(listed).into_iter().map(row).collect()
        };
        assert_eq!(
            rows(&[step(1, Done), step(2, Seed), step(3, CatchUp), step(4, Planned)]),
            ["47 reseat 1/0 to node 4: seed 40%", "100 reseat 1/0 to node 4: catch_up"]
        );
        let blocked = MoveView { waiting: "group 11".to_owned(), ..step(1, Planned) };
        assert_eq!(
            rows(&[blocked, step(2, Planned)]),
            ["0 reseat 1/0 to node 4: planned, waiting for group 1/1"]
        );
    }
}
