//! A shop that can be killed at any moment, and continues where it stopped.
//!
//! - A **transaction** takes the stock and the payment, and records the order.
//! - A **saga** ships it, because the courier is outside the store. The order's key holds the saga's state:
//!   `paid`, `booked` and `shipped`, or after a refusal `cancelling` and `refunded`.
//! - A **projector** builds a sales report from a watch, and saves its position together with each update.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own. With `--step`, the shop waits for Enter after
//! each step, so that you can kill it there. To start over, delete the prefix `example:shop/`.
//!
//! ```text
//! cargo run -p annulus-client --example shop -- [--step] [HOST:PORT]...
//! ```

use annulus_client::{Client, Error, ErrorKind, Txn, TxnError, WatchEvent};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const PRICE: i64 = 30;
const REPORT: [&str; 3] = ["report/shipped", "report/refunded", "report/rejected"];
const ORDERS: [Order; 5] = [
    Order { id: 1, customer: "alice", lamps: 2, address: "London" },
    Order { id: 2, customer: "bob", lamps: 1, address: "Atlantis" }, // The courier refuses.
    Order { id: 3, customer: "bob", lamps: 2, address: "Paris" },    // Too little money.
    Order { id: 4, customer: "alice", lamps: 4, address: "London" }, // Too little stock.
    Order { id: 5, customer: "bob", lamps: 1, address: "Paris" },    // Paid with the refund.
];

struct Order {
    id: u32,
    customer: &'static str,
    lamps: i64,
    address: &'static str,
}

impl Order {
    fn key(&self) -> String {
        key(&format!("orders/{}", self.id))
    }

    /// Adds a sale to `txn`, or a refund if `lamps` is negative. Every order changes the till, so that goes first.
    fn sell(&self, txn: Txn, lamps: i64) -> Txn {
        txn.incr(key("till"), lamps * PRICE).incr_min(key("stock"), -lamps, 0).incr_min(
            key(&format!("accounts/{}", self.customer)),
            -lamps * PRICE,
            0,
        )
    }
}

/// The keys have no `{tag}`, so they are spread over all shards.
pub fn key(name: &str) -> String {
    format!("example:shop/{name}")
}

#[tokio::main]
async fn main() -> Result {
    Box::pin(run(std::env::args().skip(1).collect())).await
}

pub async fn run(args: Vec<String>) -> Result {
    let (flags, mut endpoints): (Vec<_>, Vec<_>) =
        args.into_iter().partition(|arg| arg == "--step");
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client =
        Client::builder().endpoints(endpoints).deadline(std::time::Duration::from_secs(30));
    let shop = Shop { client: client.connect().await?, is_stepping: !flags.is_empty() };
    shop.open().await?;
    for order in &ORDERS {
        shop.place(order).await?;
        shop.ship(order).await?;
        shop.project().await?;
    }

    let names = [&["stock", "till", "accounts/alice", "accounts/bob"][..], &REPORT].concat();
    let values = shop.client.txn_get(names.iter().map(|name| key(name))).await?;
    for (name, found) in names.iter().zip(values) {
        println!("{name} = {}", str::from_utf8(found.value.as_deref().unwrap_or(b"0"))?);
    }
    shop.client.close().await;
    Ok(())
}

struct Shop {
    client: Client,
    is_stepping: bool,
}

impl Shop {
    async fn open(&self) -> Result {
        let txn = self.client.txn().expect_absent(key("stock")).put(key("stock"), "5");
        let txn = txn.put(key("accounts/alice"), "200").put(key("accounts/bob"), "50");
        self.finish(txn.await, "opened the shop")
    }

    /// The guard on the order's key makes this safe to repeat after a crash: nobody pays twice.
    async fn place(&self, order: &Order) -> Result {
        let if_new = || self.client.txn().expect_absent(order.key());
        match order.sell(if_new(), order.lamps).put(order.key(), "paid").await {
            Err(reason @ TxnError::OutOfBounds { .. }) => {
                let rejected = if_new().put(order.key(), "rejected").await;
                self.finish(rejected, &format!("order {} is rejected: {reason}", order.id))
            }
            paid => self.finish(paid, &format!("order {} is paid", order.id)),
        }
    }

    /// Runs the saga to its end. Each step calls the courier and then stores the next state. A crash in between repeats
    /// the call, so the courier must deduplicate by order id.
    async fn ship(&self, order: &Order) -> Result {
        loop {
            let state = self.client.get(order.key()).await?;
            let txn = self.client.txn().expect_version(order.key(), state.version);
            let (txn, next) = match state.value.as_deref() {
                Some(b"paid") => {
                    self.call_courier("book", order).await?;
                    (txn, "booked")
                }
                Some(b"booked") => {
                    let is_accepted = self.call_courier("collect", order).await?;
                    (txn, if is_accepted { "shipped" } else { "cancelling" })
                }
                // Compensation undoes the earlier steps in reverse order.
                Some(b"cancelling") => {
                    self.call_courier("cancel", order).await?;
                    (order.sell(txn, -order.lamps), "refunded")
                }
                _ => return Ok(()),
            };
            self.finish(
                txn.put(order.key(), next).await,
                &format!("order {} is {next}", order.id),
            )?;
        }
    }

    /// Stands in for another company's API, and returns whether it accepts the request. Its records are in the store
    /// only so that they survive a restart. No transaction touches them.
    async fn call_courier(&self, request: &str, order: &Order) -> Result<bool> {
        let is_accepted = request != "collect" || order.address != "Atlantis";
        let answer = if is_accepted { "accepted" } else { "refused" };
        self.client.put(key(&format!("courier/{}/{request}", order.id)), answer).await?;
        self.announce(&format!("asked the courier to {request} order {}: {answer}", order.id))?;
        Ok(is_accepted)
    }

    /// Brings the report up to date. A real projector would be a task of its own that never stops.
    async fn project(&self) -> Result {
        loop {
            let Err(error) = self.count_finished_orders().await else { return Ok(()) };
            match error.downcast_ref::<Error>().map(|error| &error.kind) {
                // Another projector has advanced the position, so continue from there.
                Some(ErrorKind::PreconditionFailed { .. }) => {}
                // The history no longer reaches the position, so rebuild the report from a listing.
                Some(ErrorKind::Compacted { .. } | ErrorKind::HistoryLost) => {
                    let reset = self.client.txn().delete(key("report/position"));
                    REPORT.map(key).into_iter().fold(reset, Txn::delete).await?;
                }
                _ => return Err(error),
            }
        }
    }

    /// Counts each order exactly once, because its increment and the watch's position commit together.
    async fn count_finished_orders(&self) -> Result {
        let position = key("report/position");
        let saved = self.client.get(position.clone()).await?;
        let watch = self.client.watch_prefix(key("orders/"));
        let mut watcher = match &saved.value {
            Some(text) => watch.resume(str::from_utf8(text)?.parse()?).await?,
            None => watch.initial().await?,
        };
        let mut version = saved.version;
        watcher.request_progress();
        loop {
            let change = match watcher.next().await? {
                WatchEvent::Change(change) => change,
                WatchEvent::Progress(_) => return Ok(()),
                _ => continue,
            };
            let counter = format!("report/{}", str::from_utf8(&change.value)?);
            if REPORT.contains(&counter.as_str()) {
                let txn = self.client.txn().expect_version(position.clone(), version);
                let txn = txn
                    .put(position.clone(), watcher.position().to_string())
                    .incr(key(&counter), 1);
                version = txn.await.map_err(Error::from)?.receipt.revision;
                self.announce(&format!("counted {} in {counter}", str::from_utf8(&change.key)?))?;
            }
        }
    }

    /// Ends a guarded step. A failed guard means that an earlier or concurrent run has already taken it.
    fn finish<T>(&self, result: std::result::Result<T, TxnError>, step: &str) -> Result {
        match result {
            Ok(_) => self.announce(step),
            Err(TxnError::Guard { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn announce(&self, step: &str) -> Result {
        println!("step: {step}");
        if self.is_stepping {
            std::io::stdin().read_line(&mut String::new())?;
        }
        Ok(())
    }
}
