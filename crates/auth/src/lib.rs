//! Identities, roles and rate limits of Annulus.
