//! Runs the rounds of the autoscaler, and performs the actions of a step.
//!
//! Invariants:
//! - Each round reads the step from the cluster, and a phase is stored before the action that depends on it. Any
//!   instance can therefore resume the step.
//! - These writes are fenced by the lock, and one directly precedes each drain, hook, undrain and removal. Only an
//!   undrain goes ahead if a full disk refuses that write.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, Lock};
use annulus_health::Sample;
use annulus_proto::v1;
use annulus_runtime::Clock;
use annulus_text::table::commas;
use annulus_types::reserved::AUTOSCALER_STEP_KEY;

use super::hook;
use super::log::Log;
use super::metrics::Metrics;
use super::policy::Policy;
use super::relief::Relief;
use super::scaler::{Decision, Load, Now, Scaler};
use super::step::{Action, Phase, Step, zones_to_add};
use super::view::{Member, View};
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::output::json_line;

/// The time between the first two samples, so that the first advice comes soon.
const FIRST_INTERVAL: Duration = Duration::from_secs(3);
/// The limit of `Admin.AddNote`.
const MAX_NOTE_BYTES: usize = 500;

/// The right to act, and the means.
#[derive(Clone, Copy)]
pub struct Control<'a> {
    pub lock: &'a Lock,
    pub command: &'a str,
}

pub struct Driver<'a> {
    context: &'a Context,
    client: &'a Client,
    policy: &'a Policy,
    log: &'a Log,
    metrics: &'a Metrics,
    by_ordinal: bool,
    clock: Clock,
    scaler: Scaler,
    relief: Relief,
    /// The sample of the previous round, if that round measured the load.
    previous: Option<Sample>,
    /// When the last hook ended. A hook of the lock's previous holder may have run until this driver started.
    hook_ended: Duration,
    last_note: String,
}

fn removal(node: u32) -> v1::NodeChange {
    v1::NodeChange { node, change: Some(v1::node_change::Change::Remove(v1::Plain {})) }
}

impl<'a> Driver<'a> {
    pub fn new(
        context: &'a Context,
        client: &'a Client,
        policy: &'a Policy,
        log: &'a Log,
        metrics: &'a Metrics,
        by_ordinal: bool,
    ) -> Self {
        let clock = Clock::real();
        Self {
            context,
            client,
            policy,
            log,
            metrics,
            by_ordinal,
            hook_ended: Duration::from_micros(clock.boot().0),
            clock,
            scaler: Scaler::default(),
            relief: Relief::default(),
            previous: None,
            last_note: String::new(),
        }
    }

    /// Runs rounds until permission is denied or, without `control`, until nobody reads the advice.
    pub async fn run(mut self, control: Option<Control<'_>>) -> Result<(), Error> {
        if control.is_some() {
            let Policy { min_nodes, max_nodes, .. } = self.policy;
            self.note("started", &format!("it keeps {min_nodes} to {max_nodes} nodes")).await?;
        }
        loop {
            let pause = match Box::pin(self.round(control)).await {
                Ok(Some(pause)) => pause,
                Ok(None) => return Ok(()),
                Err(error) if exit_code(&nothing_applied(error.clone())) == exit::DENIED => {
                    return Err(error);
                }
                Err(error) => {
                    self.previous = None;
                    if !self.log.print("error", None, &error.to_string()) && control.is_none() {
                        return Ok(());
                    }
                    self.policy.interval
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the pause before the next round, or `None` if there is no point in another.
    async fn round(&mut self, control: Option<Control<'_>>) -> Result<Option<Duration>, Error> {
        let step = if control.is_some() { self.load().await? } else { None };
        let leaving = step.as_ref().map_or(&[][..], |step| &step.leaving);
        let view = Box::pin(View::observe(self.client, self.context.limit, leaving)).await?;
        if let (Some(control), Some(step)) = (control, step) {
            (self.previous, self.scaler) = (None, Scaler::default());
            self.relief = Relief::default();
            self.metrics.gauges().track(&step, &view, self.elapsed());
            return Box::pin(self.advance(control, step, &view)).await.map(Some);
        }
        let Some(previous) = self.previous.replace(view.sample.clone()) else {
            return Ok(Some(self.policy.interval.min(FIRST_INTERVAL)));
        };
        let nodes = view.count();
        // Moves cause load of their own.
        if view.is_moving {
            self.scaler.restart_windows();
        }
        let minute = (self.clock.wall_ms() / 60_000 % 1_440) as u32;
        let now = Now { elapsed: self.elapsed(), minute };
        let mut load = view.load_since(&previous);
        let objection = Box::pin(self.objection(&view, &load)).await;
        load.is_traffic_stuck = objection.is_some();
        let Decision { target, needed, mut reason } =
            self.scaler.decide(self.policy, now, nodes, &load);
        self.metrics.gauges().set_needed(needed, view.obstacle.is_none());
        let planned = match view.obstacle_to(target) {
            Some(obstacle) => Err(obstacle.clone()),
            None if view.is_moving => Err("moves are running".to_owned()),
            None => Step::plan(self.policy, &view, target, self.by_ordinal),
        };
        let step = planned.inspect_err(|why| reason = format!("{why} ({reason})")).ok();
        // This would otherwise show only at the end of the window.
        if target == nodes
            && nodes > self.policy.min_nodes
            && let Err(why) = Step::plan(self.policy, &view, nodes - 1, self.by_ordinal)
        {
            reason += &format!("; a scale-in is impossible: {why}");
        }
        let step = step.filter(|step| step.target != nodes);
        let (action, next) = match &step {
            Some(step) if step.leaving.is_empty() => ("scale-out", step.target),
            Some(step) => {
                reason += &format!("; nodes to drain: {}", commas(&step.leaving));
                ("scale-in", step.target)
            }
            None => ("hold", nodes),
        };
        if let Some(objection) = &objection {
            reason += &format!("; {objection}");
        }
        let is_read = self.log.print(action, Some((nodes, next)), &reason);
        let Some(control) = control else { return Ok(is_read.then_some(self.policy.interval)) };
        if let Some(step) = step {
            self.store(control, &step).await?;
            self.note(&format!("scales from {nodes} to {next} nodes"), &reason).await?;
            return Ok(Some(Duration::ZERO));
        }
        if target != nodes {
            self.note(&format!("cannot scale from {nodes} to {target} nodes"), &reason).await?;
        } else if matches!(self.relief, Relief::Futile(_))
            && let Some(objection) = &objection
        {
            self.note("adds no nodes for hot shards", objection).await?;
        }
        Ok(Some(self.policy.interval))
    }

    /// The reason not to add nodes for CPU use or requests, if there is one.
    async fn objection(&mut self, view: &View, load: &Load) -> Option<String> {
        let admin = self.client.admin();
        let predict = |add_nodes| async move {
            admin.what_if(v1::WhatIfRequest { add_nodes, ..Default::default() }).await.ok()
        };
        self.relief.objection(self.policy, view, load, predict).await
    }

    /// Performs the step's next action, and returns the pause before the next round.
    async fn advance(
        &mut self,
        control: Control<'_>,
        step: Step,
        view: &View,
    ) -> Result<Duration, Error> {
        let (admin, target) = (self.client.admin(), step.target);
        let counts = Some((view.count(), target));
        let may_repeat = self.elapsed() >= self.hook_ended + self.policy.hook_timeout;
        let action = if step.cluster == view.cluster {
            step.next(self.policy, view, may_repeat)
        } else {
            Action::Cancel { undrain: Vec::new(), why: "it belongs to another cluster".to_owned() }
        };
        match action {
            Action::Wait(why) => {
                self.log.print("wait", counts, &why);
                return Ok(self.policy.interval);
            }
            Action::Drain => {
                self.store(control, &step).await?;
                for node in &step.leaving {
                    admin.set_surplus(*node, true).await?;
                }
                self.store(control, &Step { phase: Phase::Draining, ..step.clone() }).await?;
                self.log.print("drain", counts, &format!("draining: {}", commas(&step.leaving)));
            }
            Action::CallHook => Box::pin(self.call_hook(control, step, view)).await?,
            Action::Remove(nodes) => {
                self.store(control, &step).await?;
                for node in nodes {
                    admin.change_node(removal(node), false).await?;
                    self.log.print(
                        "remove",
                        counts,
                        &format!("node {node} is empty and has stopped"),
                    );
                }
            }
            Action::Halt(why) => {
                self.store(control, &Step { phase: Phase::Halted, ..step }).await?;
                self.log.print("halt", counts, &why);
                self.note(&format!("halted the step to {target} nodes"), &why).await?;
            }
            Action::Cancel { undrain, why } => {
                match self.store(control, &step).await {
                    // The drain may be what fills the disks. No other instance can store a later phase either.
                    Err(error) if matches!(error.kind, ErrorKind::DiskFull) => {}
                    stored => stored?,
                }
                for node in undrain {
                    admin.set_surplus(node, false).await?;
                }
                self.client.delete(AUTOSCALER_STEP_KEY).fence(control.lock.fence()).await?;
                if step.phase == Phase::Draining && view.nodes.iter().any(Member::is_short_of_space)
                {
                    self.scaler.pause_scale_in(self.elapsed());
                }
                self.log.print("cancel", counts, &why);
                self.note(&format!("cancelled the step to {target} nodes"), &why).await?;
            }
            Action::Finish => {
                self.client.delete(AUTOSCALER_STEP_KEY).fence(control.lock.fence()).await?;
                self.note(&format!("reached {} nodes", view.count()), "").await?;
                self.log.print("done", counts, "the step has finished");
            }
        }
        Ok(Duration::ZERO)
    }

    async fn call_hook(
        &mut self,
        control: Control<'_>,
        step: Step,
        view: &View,
    ) -> Result<(), Error> {
        let (target, counts) = (step.target, Some((view.count(), step.target)));
        if step.phase == Phase::Confirmed {
            self.metrics.gauges().has_hook_failed = true;
            let why = "it reported success, but the nodes have not followed; it is repeated";
            self.log.print("error", counts, &format!("the hook had no effect: {why}"));
            self.note(&format!("the hook for {target} nodes had no effect"), why).await?;
        }
        let leaving = || view.nodes.iter().filter(|node| step.leaving.contains(&node.id));
        // The manager accepts a removal only for an empty node, and its answer is more recent than the view.
        for node in leaving() {
            self.client.admin().change_node(removal(node.id), true).await?;
        }
        let list = |items: Vec<String>| items.join(",");
        let variables = [
            ("AUTOSCALE_NODES", target.to_string()),
            ("AUTOSCALE_ZONES", list(zones_to_add(view, target))),
            ("AUTOSCALE_REMOVE", list(leaving().map(|node| node.id.to_string()).collect())),
            ("AUTOSCALE_REMOVE_ADDRS", list(leaving().map(|node| node.addr.clone()).collect())),
        ];
        self.log.print("hook", counts, "running the hook");
        self.store(control, &Step { phase: Phase::Called, ..step.clone() }).await?;
        // This process may have been paused since the write.
        if control.lock.is_lost() {
            return Err(Error::refused(ErrorKind::Cancelled));
        }
        let result = hook::run(control.command, &variables, self.policy.hook_timeout).await;
        self.hook_ended = self.elapsed();
        match result {
            Ok(()) => self.store(control, &Step { phase: Phase::Confirmed, ..step }).await,
            Err(why) => {
                self.metrics.gauges().has_hook_failed = true;
                self.log.print("error", counts, &format!("the hook failed: {why}"));
                self.note(&format!("the hook for {target} nodes failed"), &why).await
            }
        }
    }

    async fn load(&self) -> Result<Option<Step>, Error> {
        let value = self.client.get(AUTOSCALER_STEP_KEY).await?.value;
        self.metrics.gauges().set_has_step(value.is_some(), self.elapsed());
        value.map(|json| serde_json::from_slice(&json)).transpose().map_err(|error| {
            Error::bad_request(
                AUTOSCALER_STEP_KEY,
                format!("is not a step ({error}); delete this key"),
            )
        })
    }

    async fn store(&self, control: Control<'_>, step: &Step) -> Result<(), Error> {
        self.client
            .put(AUTOSCALER_STEP_KEY, json_line(step))
            .fence(control.lock.fence())
            .await
            .map(drop)
    }

    /// Adds an event to the console's timeline, unless it repeats the last one. Fails only if permission is denied.
    async fn note(&mut self, what: &str, why: &str) -> Result<(), Error> {
        if self.last_note == what {
            return Ok(());
        }
        let why = &why[..why.floor_char_boundary(MAX_NOTE_BYTES)];
        match self.client.admin().add_note(&format!("autoscaler: {what}"), why).await {
            Ok(()) => what.clone_into(&mut self.last_note),
            Err(error) if exit_code(&error) == exit::DENIED => return Err(error),
            Err(error) => _ = self.log.print("error", None, &format!("no timeline entry: {error}")),
        }
        Ok(())
    }

    fn elapsed(&self) -> Duration {
        Duration::from_micros(self.clock.boot().0)
    }
}
