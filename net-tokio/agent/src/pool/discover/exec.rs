//! Runs a program that prints addresses.

use std::{io, net::SocketAddr, process::Stdio, time::Duration};

use quorate_base::program::Program;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};

use super::{DiscoverError, parse_list};

/// Time for the program to finish.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Length of the output that is accepted, in bytes. It has space for 100,000 addresses.
const MAX_OUTPUT: u64 = 4 << 20;

/// Runs the program and returns the addresses that it has printed.
pub(super) async fn addresses(
    command: &[String],
    variables: &[(&'static str, String)],
    port: u16,
) -> Result<Vec<SocketAddr>, DiscoverError> {
    let run = async {
        let (program, args) = command.split_first().ok_or(DiscoverError::NoProgram)?;
        let mut child = Program::start(program, args, variables, (Stdio::piped(), Stdio::piped()))
            .map_err(|e| DiscoverError::Spawn(program.clone(), e))?;
        let stdout = child.0.stdout.take();
        let stderr = child.0.stderr.take();
        let lost = |e: io::Error| DiscoverError::Read(program.clone(), e);
        let (output, errors) = tokio::try_join!(read(stdout), read(stderr)).map_err(lost)?;
        let status = child.0.wait().await.map_err(lost)?;
        if !status.success() {
            let last = errors.trim_end().lines().last().unwrap_or("no message on standard error");
            return Err(DiscoverError::ProgramFailed(last.to_owned(), status));
        }
        Ok(output)
    };
    let output =
        timeout(TIMEOUT, run).await.map_err(|_| DiscoverError::ProgramTimeout(TIMEOUT))??;
    parse_list(&output, port).await.map_err(DiscoverError::Output)
}

/// Reads until the end. Returns an error if the output is too long.
async fn read(from: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        from.take(MAX_OUTPUT + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 > MAX_OUTPUT {
        return Err(io::Error::other(format!("more than {MAX_OUTPUT} bytes")));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use crate::pool::discover::{Own, Source};

    async fn found(text: &str) -> Result<Vec<String>, String> {
        let own = Own { addr: ([10, 0, 0, 9], 8301).into(), clusters: Vec::new() };
        let found =
            Source::parse(text, 8301).unwrap().addresses(&own).await.map_err(|e| e.to_string())?;
        Ok(found.iter().map(ToString::to_string).collect())
    }

    #[tokio::test]
    async fn programs_print_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let script = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            format!("exec:/bin/sh {}", path.display())
        };
        let two = script("two", "echo warning >&2; echo $1 10.0.0.2:9; echo; echo ::1");
        let want = ["10.0.0.1:8301", "10.0.0.2:9", "[::1]:8301"].map(String::from);
        assert_eq!(found(&format!("{two} 10.0.0.1")).await.unwrap(), want);
        assert_eq!(found(&script("none", "")).await.unwrap(), [""; 0]);

        for (text, want) in [
            ("echo a >&2; echo b >&2; exit 3", "the program has failed: b (exit status: 3)"),
            ("kill -9 $$", "no message on standard error (signal: 9 (SIGKILL))"),
            ("echo Hello, world", "the program has printed: 'Hello,' is not a valid address"),
            ("yes 10.0.0.1", "more than 4194304 bytes"),
        ] {
            let e = found(&script("bad", text)).await.unwrap_err();
            assert!(e.contains(want), "{e}");
        }
        let e = found("exec:/no/such/program").await.unwrap_err();
        assert!(e.starts_with("cannot run '/no/such/program': No such file"), "{e}");
        assert!(Source::parse("exec: ", 1).is_err());
    }

    #[tokio::test]
    async fn the_output_has_up_to_4_mib() {
        let output = vec![b' '; (4 << 20) + 1];
        assert!(super::read(Some(&output[1..])).await.is_ok());
        assert!(super::read(Some(&output[..])).await.is_err());
    }
}
