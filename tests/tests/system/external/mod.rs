//! Suites that need third-party software: PostgreSQL, PgBouncer, Redis, nginx or Chromium.

pub(crate) mod admin_page;
pub(crate) mod import;
pub(crate) mod nginx;
pub(crate) mod postgres;
pub(crate) mod redis;
pub(crate) mod servers;
