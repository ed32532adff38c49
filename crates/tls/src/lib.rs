//! TLS for Annulus nodes and clients.
