(firstTab) => {
  // The URL says what the page shows, so that links, the back button and a reload all work alike.
  // A record that is too long for a server stands in the fragment, which browsers do not send.
  const readLink = () => location.hash.startsWith("#prompt=") ? `?${location.hash.slice(1)}` : location.search;
  function showTab() {
    const params = new URLSearchParams(readLink());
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
    if (link !== location.search + location.hash) history.pushState(null, "", link);
    showTab();
    scrollTo(0, 0);
  }

  // Votes and Undo go to the server one at a time. A vote in between would be on a pair that is not shown yet, so it is
  // ignored while the pair is dimmed. Undo waits for its turn.
  const VOTE_ACTIONS = "#rd-choices button, #rd-undo";
  let numWaitingUndos = 0;

  function startAction(button) {
    const isVoteAction = button.matches(VOTE_ACTIONS);
    if (isVoteAction && document.querySelector(`:is(${VOTE_ACTIONS})[aria-busy]`)) {
      if (button.id === "rd-undo") numWaitingUndos += 1;
      return false;
    }
    if (button.ariaBusy) return false;
    button.ariaBusy = true;
    return true;
  }

  function finishAction(link) {
    for (const button of document.querySelectorAll(`.rd-action[aria-busy]:not(${VOTE_ACTIONS})`)) button.ariaBusy = null;
    if (link) navigate(link);
  }

  // The project, the pair and the rater's name, as the page shows them.
  const raterField = document.querySelector("#rd-rater input");
  function readBallot() {
    const project = document.querySelector("#rd-projects [aria-current=true]")?.dataset.project;
    return [project ?? "", document.querySelector("#rd-pair .pair")?.dataset.token ?? "", raterField.value];
  }

  function readVoteLink() {
    return [new URLSearchParams(location.search).get("project") ?? "", sessionStorage.raftdiffPair ?? "", raterField.value];
  }

  async function finishVote() {
    await new Promise((resolve) => setTimeout(resolve));  // until the page has the new pair
    const [project, token] = readBallot();
    sessionStorage.raftdiffPair = token;
    if (project && location.search === "?tab=vote") history.replaceState(null, "", `?tab=vote&project=${project}`);
    for (const button of document.querySelectorAll(VOTE_ACTIONS)) button.ariaBusy = null;
    if (numWaitingUndos) {
      numWaitingUndos -= 1;
      document.getElementById("rd-undo").click();
    }
  }

  // The browser keeps the name, and all its tabs show the same.
  const showRater = () => raterField.value = localStorage.raftdiffRater ?? "";
  showRater();
  addEventListener("storage", (event) => event.key === "raftdiffRater" && showRater());
  raterField.addEventListener("input", () => localStorage.raftdiffRater = raterField.value);
  raterField.addEventListener("keydown", (event) => event.key === "Enter" && raterField.blur());

  function isPairInView() {
    const box = document.querySelector("#rd-pair :is(.sides, .empty)")?.getBoundingClientRect();
    if (!box?.height || document.getElementById("rd-offline").open) return false;
    return Math.min(box.bottom, innerHeight) - Math.max(box.top, 0) >= Math.min(box.height, innerHeight) / 2;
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
    if (button && !startAction(button)) event.stopPropagation();
    const draftId = event.target.closest("#rd-drafts [data-draft]")?.dataset.draft;
    if (draftId) {  // the page that loads it writes a new draft, so the present one stays
      sessionStorage.raftdiffDraftIds = draftId;
      location.reload();
    }
    const link = event.target.closest(".rd a[href^='?']");
    if (link && !event.ctrlKey && !event.metaKey) {
      event.preventDefault();
      navigate(link.getAttribute("href"));
    }
  }, true);

  // Keys click the buttons of the Vote tab, so keyboard and mouse do the same. If the pair is out of view, they scroll.
  const keys = {ArrowLeft: "rd-left", ArrowRight: "rd-right", ArrowUp: "rd-tie", ArrowDown: "rd-bad", Backspace: "rd-undo"};
  document.addEventListener("keydown", (event) => {
    const writing = event.target.closest("input, textarea, select, [contenteditable]");
    const button = document.getElementById(keys[event.key]);
    if (writing || event.repeat || event.ctrlKey || event.metaKey || event.altKey || !button) return;
    if (!isPairInView()) return;
    event.preventDefault();
    event.stopPropagation();
    button.click();
  }, true);

  // Gradio reports the release of a slider only for the pointer, so keys that move it count as one.
  document.addEventListener("keyup", (event) => {
    if (event.target.matches("#rd-mix input") && /^(Arrow|Page|Home|End|Enter)/.test(event.key)) {
      event.target.dispatchEvent(new PointerEvent("pointerup", {bubbles: true}));
    }
  });

  // Each tab keeps the unsent settings of Compare, and a new tab starts with the latest. A link has its own, unless the
  // page on which they were typed is reloaded.
  let isReload = performance.getEntriesByType("navigation")[0]?.type === "reload";
  function saveDraft(query) {
    if (query) sessionStorage.raftdiffDraft = localStorage.raftdiffDraft = JSON.stringify({link: readLink(), query});
  }

  function readDraft() {
    const hasRecord = new URLSearchParams(readLink()).has("prompt");
    const draft = JSON.parse(sessionStorage.raftdiffDraft ?? (hasRecord ? null : localStorage.raftdiffDraft) ?? "{}");
    const applies = !hasRecord || (isReload && draft.link === readLink());
    isReload = false;
    if (!applies) sessionStorage.removeItem("raftdiffDraft");
    return applies ? draft.query ?? "" : "";
  }

  // The URL of Compare has the record of its images, to share them and to keep them after a reload. While a link is
  // being opened, the images from before must not put theirs back.
  let isOpening = false;
  function startOpening() {
    isOpening = true;
    return [readLink(), readDraft()];
  }

  function finishOpening() {
    isOpening = false;
  }

  function updateUrl(link) {
    if (link && !isOpening && document.body.dataset.tab === "compare") history.replaceState(null, "", link);
  }

  // Edited captions go into a hidden field of the form, so that a click on Start right after an edit has them.
  let captionTimer;
  function saveCaption(box) {
    clearTimeout(captionTimer);
    const field = document.querySelector("#rd-captions :is(input, textarea)");
    field.value = JSON.stringify({...JSON.parse(field.value || "{}"), [box.dataset.key]: box.value});
    field.dispatchEvent(new Event("input", {bubbles: true}));
  }
  document.addEventListener("change", ({target}) => target.matches("#rd-photos textarea") && saveCaption(target));
  document.addEventListener("input", ({target}) => {
    if (!target.matches("#rd-photos textarea")) return;
    clearTimeout(captionTimer);
    captionTimer = setTimeout(saveCaption, 700, target);  // for a reload before the box is left
  });

  // A restarted app has another id. It knows neither this page's session nor its login, so the page is loaded again.
  // That also leads to the login when the session has ended.
  async function keepRefreshing() {
    const appId = await fetch("gradio_api/app_id", {cache: "no-store", signal: AbortSignal.timeout(20000)})
      .then((response) => response.json())
      .then((body) => body.app_id, () => undefined);
    const login = await fetch("gradio_api/login_check", {cache: "no-store", signal: AbortSignal.timeout(20000)})
      .then((response) => response.status, () => undefined);
    const dialog = document.getElementById("rd-offline");
    if (appId === undefined) {
      if (!dialog.open) dialog.showModal();
    } else if (dialog.open || appId !== window.gradio_config.app_id || login === 401) {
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
  window.raftdiff = {finishAction, finishVote, readBallot, readVoteLink, saveDraft, startOpening, finishOpening, updateUrl};
  showTab();
}
