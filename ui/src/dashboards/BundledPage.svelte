<!-- A page that is the bundled dashboard of the same name. -->
<script lang="ts">
  import { view } from "../shared/state/view.svelte";
  import Dashboard from "./Dashboard.svelte";
  import { BUNDLED_PREFIX } from "./data/links";

  const uid = BUNDLED_PREFIX + view.page;
</script>

<Dashboard {uid} />
