//! Listen addresses.
//!
//! A host name is resolved when the setting is read. Containers keep their name but get a new IP address at every
//! start.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;

/// An IP address or a resolved host name of this machine, with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddr {
    /// The address as the user wrote it.
    text: String,
    addr: SocketAddr,
}

/// An invalid listen address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListenAddrError {
    /// The text is not `host:port`.
    #[error("expected host:port, such as 127.0.0.1:7400, got {0:?}")]
    Format(String),
    /// The host name does not resolve.
    #[error("{text:?} does not resolve: {why}; use an IP address or a host name of this machine")]
    Unresolved {
        text: String,
        /// The resolver's error.
        why: String,
    },
}

impl ListenAddr {
    #[must_use]
    pub const fn get(&self) -> SocketAddr {
        self.addr
    }

    /// The original `host:port`, if the host is a name that resolves to a non-loopback address.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        let is_name = self.text.parse::<SocketAddr>().is_err();
        (is_name && !self.addr.ip().is_loopback()).then_some(&self.text)
    }
}

impl From<SocketAddr> for ListenAddr {
    fn from(addr: SocketAddr) -> Self {
        Self { text: addr.to_string(), addr }
    }
}

impl FromStr for ListenAddr {
    type Err = ListenAddrError;

    fn from_str(text: &str) -> Result<Self, ListenAddrError> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return Ok(addr.into());
        }
        let has_port = |(host, port): (&str, &str)| !host.is_empty() && port.parse::<u16>().is_ok();
        if !text.rsplit_once(':').is_some_and(has_port) {
            return Err(ListenAddrError::Format(text.to_owned()));
        }
        let unknown = |why: String| ListenAddrError::Unresolved { text: text.to_owned(), why };
        let found: Vec<SocketAddr> =
            text.to_socket_addrs().map_err(|error| unknown(error.to_string()))?.collect();
        // Prefer IPv4, which most peers and tools expect.
        let addr = found.iter().find(|addr| addr.is_ipv4()).or(found.first());
        let addr = *addr.ok_or_else(|| unknown("no addresses found".to_owned()))?;
        Ok(Self { text: text.to_owned(), addr })
    }
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_in_a_listen_address_is_resolved() {
        let named: ListenAddr = "localhost:7400".parse().unwrap();
        assert!(named.get().ip().is_loopback());
        assert_eq!((named.to_string().as_str(), named.get().port()), ("localhost:7400", 7400));
        // `localhost` is not advertised by name, because each peer would resolve it to itself.
        assert_eq!(named.name(), None);
        let plain: ListenAddr = "[::1]:1".parse().unwrap();
        assert_eq!((plain.to_string().as_str(), plain.name()), ("[::1]:1", None));
    }

    #[test]
    fn parse_error_shows_the_expected_format() {
        for bad in ["", "7400", ":7400", "localhost", "localhost:", "localhost:70000"] {
            let refused = bad.parse::<ListenAddr>().unwrap_err();
            assert_eq!(refused, ListenAddrError::Format(bad.to_owned()));
            assert!(refused.to_string().contains("127.0.0.1:7400"), "{refused}");
        }
    }
}
