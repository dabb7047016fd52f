//! Cairn as the store of Kubernetes, and the operator with its charts.

pub(crate) mod apiserver;
pub(crate) mod charts;
pub(crate) mod kubeadm;
pub(crate) mod operator;
pub(crate) mod operator_rights;
pub(crate) mod store;
