//! Handles that explain or trace their calls.

use std::sync::Arc;

use annulus_proto::convert::TraceContext;

use super::Client;
use crate::error::Error;
use crate::explain::{Explainer, Observation, Probes};
use crate::session::Session;

impl Client {
    /// Returns a handle to this client that records the stage times of its key-value calls in `explainer`.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let explainer = annulus_client::Explainer::default();
    /// client.explained(&explainer).put("greeting", "hello").await?;
    /// for stage in &explainer.take()[0].stages {
    ///     println!("{}: {:?}", stage.name, stage.took);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn explained(&self, explainer: &Explainer) -> Self {
        self.with_probes(|probes| probes.explainer = Some(explainer.clone()))
    }

    /// Returns a handle to this client whose key-value calls continue a trace. Nodes that export traces record them as
    /// children of the span in `traceparent`.
    ///
    /// # Errors
    /// [`ErrorKind::BadRequest`](crate::ErrorKind::BadRequest) unless `traceparent` is a W3C trace context of version
    /// 00.
    pub fn traced(&self, traceparent: &str) -> Result<Self, Error> {
        let trace = traceparent.parse::<TraceContext>().map_err(annulus_types::Error::from)?;
        Ok(self.with_probes(|probes| probes.trace = Some(trace)))
    }

    /// A handle for background work, which outlives the request that is being explained or traced.
    pub(crate) fn without_probes(&self) -> Self {
        Self { probes: None, ..self.clone() }
    }

    fn with_probes(&self, change: impl FnOnce(&mut Probes)) -> Self {
        let mut probes = self.probes.clone().unwrap_or_default();
        change(Arc::make_mut(&mut probes));
        Self { probes: Some(probes), ..self.clone() }
    }

    /// Starts observing a call, if this handle explains or traces its calls.
    pub(crate) fn observation(&self, operation: &'static str) -> Option<Box<Observation>> {
        Some(Observation::start(self.probes.as_ref()?, &self.inner.env.clock, operation))
    }
}

impl Session {
    /// Like [`Client::explained`]. The handle belongs to the same session.
    #[must_use]
    pub fn explained(&self, explainer: &Explainer) -> Self {
        Self { client: self.client.explained(explainer) }
    }

    /// Like [`Client::traced`]. The handle belongs to the same session.
    ///
    /// # Errors
    /// See [`Client::traced`].
    pub fn traced(&self, traceparent: &str) -> Result<Self, Error> {
        Ok(Self { client: self.client.traced(traceparent)? })
    }
}
