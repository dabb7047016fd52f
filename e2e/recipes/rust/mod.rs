//! Coordination recipes for the crate `etcd-client`, with `tokio` and `tokio-util`. `docs/applications/recipes.md`
//! explains them. Drop the future of a recipe to stop it.

pub mod config;
pub mod core;
pub mod election;
pub mod lock;
pub mod registry;
pub mod work_queue;
