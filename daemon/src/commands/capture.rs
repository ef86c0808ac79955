//! `holdfast capture`: writes a running node's packets to a pcapng file.

use std::{
    io::{self, IsTerminal, Write},
    path::Path,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use admin::{AdminClient, CaptureRequest};
use anyhow::Context;
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    flag,
};

use crate::{
    cli::CaptureArgs,
    commands::{conns, node_socket, status},
    exit::Failure,
    output::{pcapng::Contents, text},
};

/// Captures the packets that match the filter until a limit is reached or Ctrl-C is pressed.
///
/// # Errors
/// Fails if the filter is invalid, the node is unreachable or already capturing, or the file cannot be written.
pub fn capture(args: &CaptureArgs) -> anyhow::Result<ExitCode> {
    let filter = conns::validate_filter(&args.filter)?;
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    if args.write == Path::new("-") && io::stdout().is_terminal() {
        let message =
            "standard output is a terminal; pipe it to a program, or specify a file with -w";
        return Err(Failure::usage(message).into());
    }

    // A signal only ends the capture, so that the file stays valid and the summary is printed.
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register(signal, Arc::clone(&stop)).context("cannot install the signal handler")?;
    }

    let request = CaptureRequest {
        filter,
        seconds: args.duration,
        max_bytes: args.max_bytes,
        max_packets: args.max_packets,
        snaplen: args.snaplen,
    };
    let mut file = BlockWriter {
        path: &args.write,
        out: None,
        partial: Vec::new(),
        bytes: 0,
        contents: Contents::default(),
    };
    let mut written = Ok(());
    let started = Instant::now();
    let outcome = client.capture(&request, |chunk| {
        written = file.write(chunk);
        written.is_ok() && !stop.load(Ordering::Relaxed)
    });

    // If the capture failed before the output was opened, there is nothing to summarize.
    if file.out.is_none() {
        outcome.as_ref().map_err(status::failure)?;
    }
    let Contents { packets, lost, .. } = file.contents;
    crate::output::eprint_line(format_args!(
        "{} packets, {} in {:.1} s; {} more dropped because the capture buffer was full",
        text::count(packets),
        text::bytes(file.bytes),
        started.elapsed().as_secs_f64(),
        text::count(lost)
    ));
    if packets == 0 {
        conns::explain_sides(&request.filter);
    }

    let written = crate::output::or_if_closed(written, ());
    written.with_context(|| format!("cannot write {}", args.write.display()))?;
    outcome.context("the node aborted the capture; the file is valid up to that point")?;
    Ok(ExitCode::SUCCESS)
}

/// A writer that emits only complete pcapng blocks.
struct BlockWriter<'a> {
    path: &'a Path,
    /// The output, which is opened once the node has accepted the capture.
    out: Option<Box<dyn Write>>,
    partial: Vec<u8>,
    bytes: u64,
    contents: Contents,
}

impl BlockWriter<'_> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        if chunk.is_empty() {
            return Ok(());
        }
        let out = match &mut self.out {
            Some(out) => out,
            None if self.path == Path::new("-") => self.out.insert(Box::new(io::stdout())),
            None => self.out.insert(Box::new(controlplane::private_file::create(self.path)?)),
        };
        self.partial.extend_from_slice(chunk);
        let complete_len = self.contents.add(&self.partial).map_err(io::Error::other)?;
        out.write_all(&self.partial[..complete_len])?;
        out.flush()?;
        self.bytes += complete_len as u64;
        self.partial.drain(..complete_len);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::pcapng;

    #[test]
    fn file_contains_only_complete_blocks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out.pcapng");
        let mut node = pcapng::start([("eth1", "")], 100).unwrap();
        let head = node.get_ref().len();
        node.write_pcapng_block(pcapng::statistics(std::time::Duration::ZERO, 5)).unwrap();
        let sent = node.into_inner();
        let mut file = BlockWriter {
            path: &path,
            out: None,
            partial: Vec::new(),
            bytes: 0,
            contents: Contents::default(),
        };
        file.write(&[]).unwrap();
        assert!(!path.exists(), "file created before the node responded");
        for (index, byte) in sent.iter().enumerate() {
            file.write(&[*byte]).unwrap();
            let len = std::fs::read(&path).unwrap().len();
            assert!(index + 1 < head || len >= head);
            assert!(len != index + 1 || Contents::default().add(&sent[..len]).unwrap() == len);
        }
        assert_eq!(std::fs::read(&path).unwrap(), sent);
        assert_eq!((file.contents.lost, file.bytes), (5, sent.len() as u64));
    }
}
