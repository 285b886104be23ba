// Let a download wait for the last edit, and ask before the demo page discards objects that were not downloaded.
() => {
    const QUESTION = "Your objects have not been downloaded. Discard them?";
    const CUTOUT = "Objects: cut-out PNG"; // It has neither names nor separate objects, so it saves no work.
    const POLL_INTERVAL = 100; // milliseconds
    // The elements that close or replace the open file, by the type of their event.
    const DISCARDING = {
        click: [
            "#examples button",
            ":is(.source, #video) .icon-button-wrapper > button:last-of-type", // the cross
            ".source:has(img) .source-selection button",
            ".source .source-selection button:not(:first-of-type)", // the webcam and the clipboard
        ].join(),
        change: ":is(.source, #video) input[type=file]",
        drop: ".source, #video",
    };

    const downloaded = new Set([""]); // fingerprints; the empty one stands for no objects.
    const readField = (id) => document.querySelector(`#${id} input`).value;
    const isMarking = () => window.hasUnsentMarks() || window.connection.nPendingMarks > 0;
    let delayedDownload = null;

    function hasUnsavedWork() {
        const isRunning = document.querySelector("#progress progress")?.checkVisibility();
        return !window.connection.isGone && (isRunning || isMarking() || !downloaded.has(readField("work")));
    }

    // A typed name is sent when its field loses the focus, which may be by the click on Download.
    function isDownloadOutdated(offered, kind) {
        if (kind && kind !== readField("kind")) return true;
        const isRenaming = readField("rename") !== readField("choose");
        return offered && (isMarking() || isRenaming || offered !== readField("work"));
    }

    async function handleDownload(event) {
        if (!event.target.closest(".download:enabled")) return;
        clearTimeout(delayedDownload);
        const [offered, kind] = readField("offered").split("|");
        if (isDownloadOutdated(offered, kind)) {
            event.preventDefault();
            event.stopImmediatePropagation();
            delayedDownload = setTimeout(() => document.querySelector("button.download").click(), POLL_INTERVAL);
            return;
        }
        // Without a connection, the download fails too.
        if (kind !== CUTOUT && (await window.connection.report())) downloaded.add(offered);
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
