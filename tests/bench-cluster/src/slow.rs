//! A production node on a disk with artificially slow fsync. This lowers a cluster's peak, so that overloading it is
//! cheap.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_node::internals::disk::{Device, Disk, File, Files, Job, Space};
use quorate_node::internals::node::{Environment, Node};
use quorate_node::internals::server;
use quorate_node::internals::settings::Settings;
use quorate_node::internals::tls::NodeTls;
use tokio::net::TcpListener;

/// Arguments of the hidden `node` subcommand.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Delay added to each fsync, in milliseconds
    #[arg(long)]
    sync_ms: u64,
    /// Simulated disk bandwidth in KiB per second, which delays each fsync further
    #[arg(long)]
    sync_kib: u64,
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long)]
    listen: std::net::SocketAddr,
}

/// Runs the node until the process is killed.
pub(crate) fn serve(args: &Args) -> Result<(), String> {
    tracing_subscriber::fmt().with_ansi(false).with_env_filter("openraft=error,info").init();
    crate::on_one_thread(async {
        let listener = TcpListener::bind(args.listen).await.map_err(|error| error.to_string())?;
        let mut settings = Settings::in_dir(&args.data_dir);
        (settings.listen, settings.advertise) = (args.listen, args.listen.to_string());
        let connections = server::connection_limit(&settings)?;
        let mut environment = Environment::real(&args.data_dir).await.map_err(|error| error.to_string())?;
        let delay =
            SyncDelay { sync: Duration::from_millis(args.sync_ms), bytes_per_second: (args.sync_kib << 10).max(1) };
        environment.disk = Disk::new(SlowDevice { disk: environment.disk, delay });
        let node = Node::start(settings, environment, NodeTls::default()).await.map_err(|error| error.to_string())?;
        node.serve(listener, connections, std::future::pending()).await;
        Ok(())
    })
}

/// The delay added to each fsync: a fixed part, plus a part proportional to the bytes written since the last one.
#[derive(Clone, Copy, Debug)]
struct SyncDelay {
    sync: Duration,
    bytes_per_second: u64,
}

#[derive(Debug)]
struct SlowDevice {
    disk: Disk,
    delay: SyncDelay,
}

#[async_trait::async_trait]
impl Device for SlowDevice {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let delay = self.delay;
        self.disk
            .run(move |files| {
                job(&SlowFiles(files, delay));
                Ok(())
            })
            .await
    }
}

struct SlowFiles<'a>(&'a dyn Files, SyncDelay);

impl SlowFiles<'_> {
    fn slow(&self, file: Box<dyn File>) -> Box<dyn File> {
        Box::new(SlowFile { file, delay: self.1, written: AtomicU64::new(0) })
    }
}

impl Files for SlowFiles<'_> {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.0.create(path).map(|file| self.slow(file))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        self.0.open(path).map(|file| self.slow(file))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        self.0.make_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn space(&self) -> io::Result<Space> {
        self.0.space()
    }
}

struct SlowFile {
    file: Box<dyn File>,
    delay: SyncDelay,
    /// Bytes written since the last fsync.
    written: AtomicU64,
}

impl File for SlowFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(at, into)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.file.write_at(at, bytes)
    }

    #[expect(clippy::disallowed_methods, reason = "blocking the disk thread is what simulates a slow disk")]
    fn sync(&self) -> io::Result<()> {
        let written = self.written.swap(0, Ordering::Relaxed) as f64 / self.delay.bytes_per_second as f64;
        std::thread::sleep(self.delay.sync + Duration::from_secs_f64(written));
        self.file.sync()
    }

    fn settle(&self) -> io::Result<()> {
        self.file.settle()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    /// Preallocation does not count toward the simulated bandwidth.
    fn fill(&self, len: u64, in_background: bool) -> io::Result<()> {
        self.file.fill(len, in_background)
    }
}
