//! The heap has no transparent huge pages.

use std::fs;

use super::one_node;
use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn the_heap_opts_out_whatever_the_settings_of_the_allocator() {
    let mode = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    let has_huge_pages = mode.is_ok_and(|mode| !mode.contains("[never]"));
    for wrapper in ["env -u _RJEM_MALLOC_CONF", "env _RJEM_MALLOC_CONF=narenas:1,thp:always"] {
        let mut cluster = Cluster::prepare(&one_node("256Mi"));
        cluster.nodes[0].wrapper = wrapper.split(' ').map(str::to_owned).collect();
        cluster.start_all();
        cluster.wait_ready().await;
        // `hg` and `nh` are the advice for and against huge pages.
        let mappings = fs::read_to_string(format!("/proc/{}/smaps", cluster.nodes[0].pid()));
        let mappings = mappings.unwrap();
        let flags = || mappings.lines().filter(|line| line.starts_with("VmFlags:"));
        assert!(!flags().any(|flags| flags.contains(" hg")), "{wrapper}");
        let opts_out = flags().any(|flags| flags.contains(" nh"));
        assert!(opts_out || !has_huge_pages, "{wrapper}");
    }
}
