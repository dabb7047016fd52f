//! Histories of a correct store must pass. Each kind of injected error must be detected as the right violation.

mod correct_store;
mod linearizability;
mod violations;
