// Let a download wait for the last edit, and ask before the demo page discards objects that were not downloaded.
() => {
    const QUESTION = "Your objects have not been downloaded. Discard them?";
    const POLL_INTERVAL = 100; // milliseconds
    const MAX_IDLE_POLLS = 5; // Gradio pauses between an answer and the request that follows it.
    // The elements that close the open file or replace its objects, by the type of their event.
    const DISCARDING = {
        click: [
            "#examples button",
            ":is(.source, #video) .icon-button-wrapper > button:last-of-type", // the cross
            ".source:has(img) .source-selection button",
            ".source .source-selection button:not(:first-of-type)", // the webcam and the clipboard
        ].join(),
        change: ":is(.source, #video) input[type=file], input[type=file][accept='.zip']",
        drop: ".source, #video",
    };

    const downloaded = new Set([""]); // fingerprints; the empty one stands for no objects.
    const readField = (id) => document.querySelector(`#${id} input`).value;
    const isMarking = () => window.hasUnsentMarks() || window.connection.nPendingMarks > 0;
    const isSaved = (work) => downloaded.has(work) || work === readField("loaded");
    let delayedDownload = null;

    function hasUnsavedWork() {
        const isRunning = document.querySelector("#progress progress")?.checkVisibility();
        return !window.connection.isGone && (isRunning || isMarking() || !isSaved(readField("work")));
    }

    // The field of a slider is missing until its section has been opened.
    function differsFromField([id, value]) {
        const field = document.querySelector(`#${id} input[type=number]`);
        return field !== null && Math.min(field.value, field.max) !== value;
    }

    // A typed name is sent when its field loses the focus, which may be by the click on Download.
    function isDownloadOutdated({ work, kind, numbers = {}, choices }) {
        if (Object.entries(numbers).some(differsFromField)) return true;
        if (kind && kind !== readField("kind")) return true;
        if (choices && JSON.stringify(choices) !== JSON.stringify(window.choices ?? choices)) return true;
        const isRenaming = readField("rename") !== readField("choose");
        return work && (isMarking() || isRenaming || work !== readField("work"));
    }

    // The button is disabled while an image is segmented again. An error ends the wait once the page is idle,
    // because an earlier error may concern a number that was only partly typed.
    function downloadLater(nIdle = 0) {
        delayedDownload = setTimeout(() => {
            const button = document.querySelector("button.download");
            const isSegmenting = document.querySelector("#result :is(input, textarea)").value === "Segmenting";
            if (!button.disabled) button.click();
            else if (isSegmenting || window.connection.nPending > 0) downloadLater();
            else if (nIdle < MAX_IDLE_POLLS) downloadLater(nIdle + 1);
        }, POLL_INTERVAL);
    }

    async function handleDownload(event) {
        if (!event.target.closest(".download:enabled")) return;
        clearTimeout(delayedDownload);
        const offered = JSON.parse(readField("offered"));
        if (isDownloadOutdated(offered)) {
            event.preventDefault();
            event.stopImmediatePropagation();
            return downloadLater();
        }
        // Without a connection, the download fails too.
        if (offered.saves && (await window.connection.report())) downloaded.add(offered.work);
    }

    function askFirst(event) {
        if (!event.target.closest(DISCARDING[event.type]) || !hasUnsavedWork() || confirm(QUESTION)) return;
        event.preventDefault();
        event.stopImmediatePropagation();
        if (event.type === "change") event.target.value = ""; // The same file can then be chosen again.
    }

    const beforeGradio = { capture: true };
    for (const type of Object.keys(DISCARDING)) window.addEventListener(type, askFirst, beforeGradio);
    window.addEventListener("click", handleDownload, beforeGradio);
    window.addEventListener("beforeunload", (event) => {
        if (hasUnsavedWork()) event.preventDefault();
    });
}
