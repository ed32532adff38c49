//! Finds steps by listing folders.
//!
//! A logger writes a step to the last folder whose place is not above the step's start. The steps after a state are
//! therefore in the folder of its place and in later ones. One earlier folder is listed too, because a second logger
//! may still be finishing a step there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_client::Error;
use annulus_types::ClusterId;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::mark::{History, Moment};
use super::names::{Folder, StepId, data_name, owner};
use crate::backup::catalog::{self, Chain};
use crate::backup::dest::Dest;
use crate::backup::survey::CONCURRENT_LOOKUPS;

/// S3 lists 1,000 files per request.
const FULL_FOLDER_FILES: usize = 900;
/// How many folders up to a state's place are listed: first, and again before a hole is reported.
const LOOK_BACK: [usize; 2] = [2, 8];

/// The contents of one folder.
pub struct Listing {
    pub folder: Arc<Folder>,
    pub steps: Vec<StepId>,
    /// All files, by the first place and the token of their step. That step may lack a manifest.
    pub files: BTreeMap<(u128, u32), Vec<File>>,
}

pub struct File {
    pub name: String,
    pub bytes: u64,
    pub modified_ms: u64,
}

impl Listing {
    pub async fn of(dest: &Dest, folder: Arc<Folder>) -> Result<Self, Error> {
        let (mut steps, mut files) = (Vec::new(), BTreeMap::<_, Vec<File>>::new());
        for entry in folder.dir(dest).list_strictly(|name| owner(name).is_some()).await? {
            let Some(owner) = owner(&entry.name).filter(|_| !entry.is_dir) else { continue };
            steps.extend(StepId::parse(&folder, &entry.name));
            let file =
                File { name: entry.name, bytes: entry.bytes, modified_ms: entry.modified_ms };
            files.entry(owner).or_default().push(file);
        }
        for step in &mut steps {
            let own = files.get(&(step.from, step.token)).into_iter().flatten();
            let names: BTreeSet<&str> = own.map(|file| file.name.as_str()).collect();
            let has = |index| names.contains(data_name(step.from, step.token, index).as_str());
            step.is_damaged =
                names.contains(step.damage_name().as_str()) || !(0..step.files as usize).all(has);
        }
        Ok(Self { folder, steps, files })
    }

    /// The files of the steps without a manifest, with the first place of each.
    pub fn unfinished(&self) -> impl Iterator<Item = (u128, &[File])> {
        let finished: BTreeSet<_> = self.steps.iter().map(|step| (step.from, step.token)).collect();
        let rest = self.files.iter().filter(move |(owner, _)| !finished.contains(*owner));
        rest.map(|((from, _), files)| (*from, &files[..]))
    }
}

/// All folders, in the order of the log. A broken link is an error only when that folder is listed.
pub async fn folders(dest: &Dest) -> Result<Vec<Arc<Folder>>, Error> {
    let entries = dest.log().list_strictly(|_| false).await?;
    let dirs = entries.into_iter().filter(|entry| entry.is_dir);
    let mut folders: Vec<_> =
        dirs.filter_map(|dir| Folder::parse(&dir.name)).map(Arc::new).collect();
    folders.sort();
    Ok(folders)
}

pub fn listings(
    dest: &Dest,
    folders: Vec<Arc<Folder>>,
) -> impl Stream<Item = Result<Listing, Error>> + Unpin {
    let list = move |folder| Box::pin(Listing::of(dest, folder));
    stream::iter(folders).map(list).buffered(CONCURRENT_LOOKUPS)
}

/// Orders steps by their ends. Of those with the same end, the one that reaches furthest back comes first.
pub fn sort(steps: &mut [StepId]) {
    steps.sort_unstable_by_key(|step| (step.folder.history, step.to, step.from, step.time_ms));
}

/// Returns the fewest of the sorted `steps` that lead from `place` to the end of `last`, which must be reachable.
pub fn route<'a>(
    steps: impl Iterator<Item = &'a StepId>,
    place: u128,
    last: &'a StepId,
) -> Vec<StepId> {
    let mut route: Vec<StepId> = Vec::new();
    let earlier = steps.filter(|step| step.to > place && step.to <= last.to && *step != last);
    let mut steps = earlier.chain([last]).peekable();
    while let Some(step) = steps.next() {
        let reach = route.last().map_or(place, |step| step.to);
        if step.from <= reach && (step.to > reach || steps.peek().is_none()) {
            // This step replaces those that it covers.
            while route.len() > 1 && route[route.len() - 2].to >= step.from {
                route.pop();
            }
            if step.from <= place {
                route.clear();
            }
            route.push(step.clone());
        }
    }
    route
}

/// The steps that follow a state.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Ahead {
    /// To be applied in order. The last one may only move the time.
    pub steps: Vec<StepId>,
    /// The end of the cluster's newest step, if `steps` do not lead to it.
    pub beyond: Option<Moment>,
    /// Reports an unfinished step at the end of `steps`.
    pub(crate) warning: Option<String>,
}

pub fn unfinished_warning(file: &str) -> String {
    format!("later changes are in an unfinished step, which cannot be restored: {file}")
}

/// Finds the steps after `state`. Its cost does not depend on the length of the log before that state.
pub async fn steps_after(dest: &Dest, state: &Moment) -> Result<Ahead, Error> {
    ahead(dest, state, false).await
}

/// Whether steps without known damage lead from `state` at least to `goal`.
pub async fn leads_to(dest: &Dest, state: &Moment, goal: &Moment) -> Result<bool, Error> {
    let end = ahead(dest, state, true).await?.steps.last().map_or(*state, StepId::moment);
    Ok(end.state() >= goal.state())
}

async fn ahead(dest: &Dest, state: &Moment, only_intact: bool) -> Result<Ahead, Error> {
    let mut folders = folders(dest).await?;
    folders.retain(|folder| folder.history.cluster == state.history.cluster);
    let later = folders.partition_point(|folder| (folder.history, folder.place) <= state.state());
    let mut ahead = Ahead::default();
    for look_back in LOOK_BACK {
        let mut listings = listings(dest, folders[later.saturating_sub(look_back)..].to_vec());
        let (mut steps, mut unfinished) = (Vec::new(), Vec::new());
        while let Some(listing) = listings.try_next().await? {
            if listing.folder.history == state.history {
                let dir = listing.folder.dir(dest);
                unfinished.extend(
                    listing.unfinished().map(|(from, files)| (from, dir.join(&files[0].name).name)),
                );
            }
            steps.extend(listing.steps.into_iter().filter(|step| step.moment() > *state));
        }
        sort(&mut steps);
        let newest = steps.iter().map(StepId::moment).max();
        steps.retain(|step| {
            step.folder.history == state.history && !(only_intact && step.is_damaged)
        });
        let (mut end, mut last) = (*state, None);
        for step in &steps {
            if step.from <= end.place && step.moment() > end {
                (end, last) = (step.moment(), Some(step));
            }
        }
        ahead.steps = last.map(|last| route(steps.iter(), state.place, last)).unwrap_or_default();
        ahead.beyond = newest.filter(|newest| newest.state() > end.state());
        let later = unfinished.iter().find(|(from, _)| *from >= end.place);
        ahead.warning = later.map(|(_, file)| unfinished_warning(file));
        if ahead.beyond.is_none() {
            break;
        }
    }
    Ok(ahead)
}

/// The step of `cluster` that ends last.
pub async fn newest_step(dest: &Dest, cluster: ClusterId) -> Result<Option<StepId>, Error> {
    let folders = folders(dest).await?.into_iter().filter(|it| it.history.cluster == cluster);
    let mut steps = Vec::new();
    for (listed, folder) in folders.rev().enumerate() {
        if listed >= LOOK_BACK[0] && !steps.is_empty() {
            break;
        }
        steps.extend(Listing::of(dest, folder).await?.steps);
    }
    Ok(steps.into_iter().max_by_key(StepId::moment))
}

/// Chooses the folder for a step that starts at `place`. Its first file creates it.
pub async fn folder_for(dest: &Dest, history: History, place: u128) -> Result<Arc<Folder>, Error> {
    let folders = folders(dest).await?;
    if let Some(last) = folders.iter().rfind(|it| it.history == history && it.place <= place)
        && last.dir(dest).list_strictly(|_| false).await?.len() < FULL_FOLDER_FILES
    {
        return Ok(Arc::clone(last));
    }
    let number = folders.iter().map(|it| it.number).max().unwrap_or(0).saturating_add(1);
    Ok(Arc::new(Folder { history, place, number }))
}

/// Loads the newest finished backup of `cluster`. A damaged one is an error.
pub async fn newest_backup(dest: &Dest, cluster: ClusterId) -> Result<Option<Chain>, Error> {
    for id in dest.ids().await?.iter().rev() {
        if let Some(backup) = catalog::load(dest, id).await?
            && backup.cluster.parse() == Ok(cluster)
        {
            return Chain::of(dest, backup).await.map(Some);
        }
    }
    Ok(None)
}
