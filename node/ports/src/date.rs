//! Sets the `date` response header from the node's clock. Otherwise hyper would read the system clock, and simulations
//! would not be deterministic. The response that tonic itself sends for a timed-out call is not covered.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use annulus_runtime::Clock;
use hyper::Response;
use hyper::header::{DATE, HeaderValue};
use parking_lot::Mutex;

/// Adds the `date` header to responses. Clones share the cached value of the current second.
#[derive(Clone)]
pub(crate) struct Dates {
    clock: Clock,
    /// The cached second and its header value.
    now: Arc<Mutex<(u64, HeaderValue)>>,
}

impl Dates {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, now: Arc::new(Mutex::new((0, text_of(0)))) }
    }

    pub(crate) fn put<B>(&self, mut response: Response<B>) -> Response<B> {
        let second = self.clock.wall_ms() / 1_000;
        let text = {
            let mut now = self.now.lock();
            if now.0 != second {
                *now = (second, text_of(second));
            }
            now.1.clone()
        };
        response.headers_mut().insert(DATE, text);
        response
    }
}

fn text_of(second: u64) -> HeaderValue {
    let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
    HeaderValue::from_str(&text).expect("an HTTP date is a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn date_header_follows_the_node_clock() {
        let dates = Dates::new(Clock::simulated(1000, 1_700_000_000_999));
        let dated = dates.put(Response::new(()));
        assert_eq!(dated.headers()[DATE], "Tue, 14 Nov 2023 22:13:20 GMT");
    }
}
