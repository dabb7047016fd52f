//! Tests of the software that users run against Cairn: client libraries, recipes, applications and MCP hosts.

pub(crate) mod applications;
pub(crate) mod libraries;
pub(crate) mod mcp;
pub(crate) mod recipes;
