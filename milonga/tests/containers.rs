//! `deploy/compose` with an image of the binary under test: a cluster of containers starts, takes
//! records, and continues when a container is killed. Skipped without a container engine. Removes
//! its containers, networks, volumes and images.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::support::tools::skip;

/// A copy of the folder, an image, and a compose project that ends with the test.
struct Project {
    engine: &'static str,
    compose: &'static [&'static str],
    image: String,
    home: TempDir,
}

fn output(command: &mut Command) -> Result<String, String> {
    let output: Output = command.output().map_err(|why| why.to_string())?;
    let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(said(&output.stdout));
    }
    Err(format!("{} {}", said(&output.stdout), said(&output.stderr)))
}

impl Project {
    /// None, with the reason printed, if no engine runs containers.
    fn new() -> Option<Self> {
        let mut why = vec![];
        for (engine, compose) in [
            ("podman", &["podman-compose"][..]),
            ("docker", &["docker", "compose"]),
        ] {
            let project = Self {
                engine,
                compose,
                image: format!("milonga-test:{}", std::process::id()),
                home: tempfile::tempdir().unwrap(),
            };
            match project.prepare() {
                Ok(()) => return Some(project),
                Err(error) => why.push(format!("{engine}: {error}")),
            }
        }
        let why = why.join("; ").replace('\n', " ");
        skip(&format!(
            "no containers ({why}); install podman, and a podman-compose with profiles"
        ));
        None
    }

    fn prepare(&self) -> Result<(), String> {
        output(
            Command::new(self.compose[0])
                .args(&self.compose[1..])
                // podman-compose 1.0.3, which Debian 12 has, knows no profiles.
                .args(["--profile", "cli", "version"]),
        )?;
        let root = self.home.path().join("root");
        for folder in ["data", "tmp"] {
            std::fs::create_dir_all(root.join(folder)).unwrap();
        }
        let program = Path::new(env!("CARGO_BIN_EXE_milonga"));
        std::fs::copy(program, root.join("milonga")).unwrap();
        // The released program is static; this one needs its shared libraries.
        for library in libraries(program) {
            let to = root.join(library.strip_prefix("/").unwrap());
            std::fs::create_dir_all(to.parent().unwrap()).unwrap();
            std::fs::copy(&library, to).unwrap();
        }
        let mut tar = Command::new("tar");
        tar.arg("-C")
            .arg(&root)
            .args(["--owner=0", "--group=0", "-c", "."]);
        let mut tar = tar
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|why| why.to_string())?;
        let mut import = Command::new(self.engine);
        import.args([
            "import",
            "--change",
            r#"ENTRYPOINT ["/milonga"]"#,
            "--change",
            "WORKDIR /data",
            "-",
        ]);
        output(import.arg(&self.image).stdin(tar.stdout.take().unwrap()))?;
        tar.wait().unwrap();
        output(Command::new(self.engine).args(["run", "--rm", &self.image, "--version"]))?;

        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/compose");
        for file in ["milonga.toml", "certs.sh"] {
            std::fs::copy(folder.join(file), self.home.path().join(file)).unwrap();
        }
        // The published ports may be in use on this machine.
        let text = std::fs::read_to_string(folder.join("compose.yml")).unwrap();
        let lines: Vec<&str> = text.lines().filter(|it| !it.contains("ports:")).collect();
        std::fs::write(self.home.path().join("compose.yml"), lines.join("\n")).unwrap();
        output(Command::new(self.home.path().join("certs.sh")).env("MILONGA", program)).map(drop)
    }

    fn compose(&self, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.compose[0]);
        command
            .args(&self.compose[1..])
            .args(["-p", &format!("milonga-test-{}", std::process::id())])
            .args(args)
            .current_dir(self.home.path())
            .env("MILONGA_IMAGE", &self.image);
        output(&mut command)
    }

    /// Repeats the health check of a machine until it passes.
    fn await_ready(&self, machine: &str) {
        let check = ["exec", "-T", machine, "/milonga", "ready", "9700"];
        let is_ready = (0..1_000).any(|_| self.compose(&check).is_ok());
        assert!(is_ready, "{machine}: {:?}", self.compose(&["logs"]));
    }

    /// Runs a command of the program in its own container.
    fn milonga(&self, args: &[&str]) -> String {
        let run = [
            "--profile",
            "cli",
            "run",
            "--rm",
            "cli",
            "--deadline",
            "60s",
        ];
        self.compose(&[&run[..], args].concat()).unwrap()
    }
}

/// Shared libraries that a program needs.
fn libraries(program: &Path) -> Vec<PathBuf> {
    let said = output(Command::new("ldd").arg(program)).unwrap_or_default();
    let words = said.split_whitespace().filter(|word| word.starts_with('/'));
    words.map(PathBuf::from).collect()
}

impl Drop for Project {
    fn drop(&mut self) {
        let _ = self.compose(&["--profile", "cli", "down", "-v", "-t", "1"]);
        let _ = output(Command::new(self.engine).args(["rmi", "-f", &self.image]));
    }
}

#[test]
fn a_cluster_of_containers_goes_on_when_one_is_killed() {
    let Some(project) = Project::new() else {
        return;
    };
    project.compose(&["up", "-d"]).unwrap();
    for machine in ["node-1", "node-2", "node-3"] {
        project.await_ready(machine);
    }
    project.milonga(&["log", "append", "hello"]);
    project.compose(&["kill", "node-1"]).unwrap();
    project.milonga(&["log", "append", "still here"]);
    let read = project.milonga(&["log", "read", "0.."]);
    assert!(
        read.contains("hello") && read.contains("still here"),
        "{read}"
    );
}

/// Regression: in another directory it printed secrets of a new authority, which replaced the
/// cluster's.
#[test]
fn secrets_for_kubernetes_are_printed_only_from_a_complete_directory() {
    let home = TempDir::new().unwrap();
    let program = env!("CARGO_BIN_EXE_milonga");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/helm/secret.sh");
    let prints = || {
        let mut command = Command::new(&script);
        let ran = command
            .args(["milonga", "default"])
            .env("MILONGA", program)
            .current_dir(&home)
            .output()
            .unwrap();
        assert_eq!(ran.status.success(), !ran.stdout.is_empty());
        ran.status.success()
    };
    assert!(!prints());
    output(
        Command::new(program)
            .args(["certs", "init"])
            .current_dir(&home),
    )
    .unwrap();
    assert!(prints());
    std::fs::remove_file(home.path().join("certs/milonga-0.key")).unwrap();
    assert!(!prints());
}
