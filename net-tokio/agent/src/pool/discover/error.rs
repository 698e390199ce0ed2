//! Why auto-join has found no address.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    process::ExitStatus,
    time::Duration,
};

use crate::pool::address::AddressError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoverError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Random(quorate_host::random::Error),
    #[error("no program")]
    NoProgram,
    #[error("cannot run '{0}': {1}")]
    Spawn(String, io::Error),
    #[error("cannot read from '{0}': {1}")]
    Read(String, io::Error),
    #[error("the program has not finished within {0:?}")]
    ProgramTimeout(Duration),
    #[error("{PROGRAM_FAILED}: {0} ({1})")]
    ProgramFailed(String, ExitStatus),
    #[error("{PROGRAM_PRINTED}: {0}")]
    Output(AddressError),
    #[error("no name")]
    NoName,
    #[error(transparent)]
    Encode(#[from] hickory_proto::ProtoError),
    #[error("cannot send to {0}: {1}")]
    Multicast(Ipv4Addr, io::Error),
    #[error("no answer, not even from this host; check that it allows multicast")]
    NoMulticast,
    #[error("{0}: {1}")]
    Rendezvous(SocketAddr, io::Error),
    #[error("{0}: no answer within {1:?}")]
    RendezvousTimeout(SocketAddr, Duration),
}

/// The prefixes of the error messages that quote a discovery program's output. [`without_output`]
/// must recognize these errors by their prefix, because join failures reach it only as text.
const PROGRAM_FAILED: &str = "the program has failed";
const PROGRAM_PRINTED: &str = "the program has printed";

/// Removes a program's output, which may contain credentials, from the message of a
/// [`DiscoverError`] before other agents see it.
pub(crate) fn without_output(message: &str) -> &str {
    match message.split_once(": ") {
        Some((PROGRAM_FAILED, _)) => "its program has failed; the log has the output",
        Some((PROGRAM_PRINTED, _)) => "its program prints no addresses; see the log",
        _ => message,
    }
}
