//! Runs two workloads as one, with one verdict.

use anyhow::Result;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};

use super::context::{ClientContext, Workload};
use crate::checkers::Violations;
use crate::journal::Timing;

pub(crate) struct Together(pub(crate) Box<dyn Workload>, pub(crate) Box<dyn Workload>);

impl Workload for Together {
    fn open(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        Box::pin(join(self.0.open(ctx.clone()), self.1.open(ctx)).map(|(one, two)| one.and(two)))
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        Box::pin(join(self.0.client(ctx.clone()), self.1.client(ctx)).map(drop))
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        Box::pin(join(self.0.close(ctx.clone()), self.1.close(ctx)).map(|(one, two)| one.and(two)))
    }

    fn timings(&self) -> Vec<Timing> {
        [self.0.timings(), self.1.timings()].concat()
    }

    fn check(&self) -> Result<String> {
        match self.1.check() {
            // An inconclusive first part must not hide this.
            Err(error) if error.is::<Violations>() => Err(error),
            second => Ok(format!("{}; {}", self.0.check()?, second?)),
        }
    }
}
