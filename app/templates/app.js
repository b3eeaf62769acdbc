(firstTab) => {
  // The URL says what the page shows, so that links, the back button and a reload all work alike.
  function showTab() {
    const params = new URLSearchParams(location.search);
    let tab = params.has("prompt") ? "compare" : params.get("tab");
    if (!document.getElementById(`rd-tab-${tab}`)) {
      tab = firstTab;
      history.replaceState(null, "", `?tab=${tab}`);
    }
    document.body.dataset.tab = tab;
    for (const link of document.querySelectorAll("#rd-tabs a")) link.ariaCurrent = link.dataset.tab === tab;
    document.querySelector(`#rd-tab-${tab} .rd-opener`).click();
  }

  function navigate(link) {
    if (link !== location.search) history.pushState(null, "", link);
    showTab();
    scrollTo(0, 0);
  }

  function finishAction(link) {
    for (const button of document.querySelectorAll(".rd-action[aria-busy]")) button.ariaBusy = null;
    if (link) navigate(link);
  }

  // Images side by side zoom together, into the point under the pointer.
  function pan(event) {
    const frame = event.target.closest?.(".zoom");
    if (!frame) return null;
    const box = frame.getBoundingClientRect();
    const group = frame.closest(".sides, .cells");
    const [x, y] = [(event.clientX - box.left) / box.width, (event.clientY - box.top) / box.height];
    group.style.setProperty("--origin", `${100 * x}% ${100 * y}%`);
    return group;
  }

  document.addEventListener("click", (event) => {
    pan(event)?.classList.toggle("zoomed");
    const button = event.target.closest(".rd-action");
    if (button?.ariaBusy) event.stopPropagation();
    else if (button) button.ariaBusy = true;
    const link = event.target.closest(".rd a[href^='?']");
    if (link && !event.ctrlKey && !event.metaKey) {
      event.preventDefault();
      navigate(link.getAttribute("href"));
    }
  }, true);

  // Keys click the visible buttons of the Vote tab, so keyboard and mouse do the same.
  const keys = {ArrowLeft: "rd-left", ArrowRight: "rd-right", ArrowUp: "rd-tie", ArrowDown: "rd-bad", Backspace: "rd-undo"};
  document.addEventListener("keydown", (event) => {
    const writing = event.target.closest("input, textarea, select, [contenteditable]");
    const button = document.getElementById(keys[event.key]);
    if (writing || event.repeat || event.ctrlKey || event.metaKey || event.altKey || !button) return;
    if (button.offsetParent === null || button.disabled) return;
    event.preventDefault();
    event.stopPropagation();
    button.click();
  }, true);

  // Edited captions go into a hidden field of the form, so that a click on Start right after an edit has them.
  document.addEventListener("change", (event) => {
    if (!event.target.matches("#rd-photos textarea")) return;
    const field = document.querySelector("#rd-captions :is(input, textarea)");
    field.value = JSON.stringify({...JSON.parse(field.value || "{}"), [event.target.dataset.key]: event.target.value});
    field.dispatchEvent(new Event("input", {bubbles: true}));
  });

  // A restarted app has another id. It knows neither this page's session nor its login, so the page is loaded again.
  async function keepRefreshing() {
    const appId = await fetch("gradio_api/app_id", {cache: "no-store", signal: AbortSignal.timeout(20000)})
      .then((response) => response.json())
      .then((body) => body.app_id, () => undefined);
    const dialog = document.getElementById("rd-offline");
    if (appId === undefined) {
      if (!dialog.open) dialog.showModal();
    } else if (dialog.open || appId !== window.gradio_config.app_id) {
      return location.reload();
    } else {
      document.getElementById("rd-refresh").click();
      document.querySelector("[data-tab=lora] #rd-tab-lora .rd-opener")?.click();
    }
    setTimeout(keepRefreshing, 2000);
  }

  document.body.insertAdjacentHTML("beforeend", `<dialog id="rd-offline" aria-labelledby="rd-offline-title">
    <h2 id="rd-offline-title">The connection to the app is lost</h2>
    <p>A run that has started continues. This page reloads when the app is back.</p></dialog>`);
  document.addEventListener("pointermove", pan);
  addEventListener("popstate", showTab);
  setTimeout(keepRefreshing, 2000);
  window.raftdiff = {finishAction};
  showTab();
}
