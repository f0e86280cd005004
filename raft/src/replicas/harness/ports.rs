//! Hands out ports that no other test takes, in this process or another.
//!
//! The ports are below the ephemeral range, so no outgoing connection takes one while its node is
//! stopped. They form blocks, and a listener on a block's first port reserves the block. The Python, Go
//! and TypeScript tests follow the same rule.

use std::{
    cell::RefCell,
    io, iter,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::net::TcpSocket;

const PORTS: Range<u16> = 10_000..32_000;
const BLOCK_PORTS: u16 = 100;
const BLOCKS: usize = ((PORTS.end - PORTS.start) / BLOCK_PORTS) as usize;

/// Blocks are tried in turn, so that a released one rests while its former clients go away.
static NEXT_BLOCK: LazyLock<AtomicUsize> =
    LazyLock::new(|| AtomicUsize::new(rand::random_range(0..BLOCKS)));

thread_local! {
    /// Each test has its own thread, so its blocks are released when it ends.
    static RESERVED: RefCell<Vec<Block>> = const { RefCell::new(Vec::new()) };
}

/// Returns a free port whose offsets in `above` are free too. They stay reserved until the calling
/// thread ends.
pub fn free_port_and(above: &[u16]) -> io::Result<SocketAddr> {
    RESERVED.with_borrow_mut(|reserved| {
        if let Some(port) = reserved.last_mut().and_then(|block| block.take(above)) {
            return Ok(loopback(port));
        }
        for mut block in (0..BLOCKS).filter_map(|_| Block::reserve_next()) {
            if let Some(port) = block.take(above) {
                reserved.push(block);
                return Ok(loopback(port));
            }
        }
        Err(io::Error::other(format!(
            "no block of ports in {PORTS:?} has room for the offsets {above:?}; run fewer tests at once"
        )))
    })
}

struct Block {
    _reservation: TcpListener,
    unused: Range<u16>,
}

impl Block {
    fn reserve_next() -> Option<Self> {
        let index = NEXT_BLOCK.fetch_add(1, Ordering::Relaxed) % BLOCKS;
        let first = PORTS.start + index as u16 * BLOCK_PORTS;
        Some(Self {
            _reservation: TcpListener::bind(loopback(first)).ok()?,
            unused: first + 1..first + BLOCK_PORTS,
        })
    }

    fn take(&mut self, above: &[u16]) -> Option<u16> {
        let span = above.iter().copied().max().unwrap_or(0);
        let is_free = |first: &u16| {
            let mut offsets = iter::once(&0).chain(above);
            offsets.all(|offset| can_be_bound(first + offset))
        };
        let first = (self.unused.start..self.unused.end.saturating_sub(span)).find(is_free)?;
        self.unused.start = first + span + 1;
        Some(first)
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Never listens: a program that another test starts at this moment has this process's sockets until
/// it runs, and one that listens would keep the port taken until then.
fn can_be_bound(port: u16) -> bool {
    let bound = TcpSocket::new_v4().and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(loopback(port))
    });
    bound.is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_distinct_and_their_blocks_are_reserved() {
        let mut ports = BTreeSet::new();
        for _ in 0..BLOCK_PORTS {
            let first = free_port_and(&[1, 2]).unwrap().port();
            assert!((first..=first + 2).all(|port| ports.insert(port)));
        }
        for port in ports {
            let taken = TcpListener::bind(loopback(port - port % BLOCK_PORTS)).unwrap_err();
            assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        }
    }
}
