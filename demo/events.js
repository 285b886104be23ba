// The mouse and keyboard events of the demo page. Gradio calls this function when the page has loaded.
//
// Gradio sends an event after a varying delay, so a key can overtake the click before it. It also reports
// neither right clicks nor modifier keys. Events are therefore recorded here, and numbered as they happen.
() => {
    const IMAGES = ".source img, .result img";
    const FIELDS = "#set_mode, #choose, #rename";
    const SHORTCUTS = { n: "new_object", z: "undo" };
    const FRAME_STEPS = { ArrowLeft: -1, ArrowRight: 1 };

    // The events that Gradio has yet to send, by the ID of their widget.
    const pending = { mark: [], new_object: [], undo: [], clear: [], zoom_out: [] };
    const imageSizes = new WeakMap();
    let nEvents = 0;
    let hasRightClicked = false;

    // Gradio calls this function for each edit that it sends to the server.
    window.takeEvent = (id) => pending[id]?.shift() ?? { order: ++nEvents };

    function recordButton({ target }) {
        const id = target.closest("button")?.id;
        if (id !== "mark") pending[id]?.push({ order: ++nEvents });
    }

    // A field sends only its last value, so only its last event counts.
    function recordField({ target }) {
        const field = target.closest(FIELDS);
        if (field) pending[field.id] = [{ order: ++nEvents }];
    }

    // While the next visualization loads, the browser shows the last one, but reports a size of 0.
    function recordSize({ target }) {
        if (target.matches?.(IMAGES)) imageSizes.set(target, [target.naturalWidth, target.naturalHeight]);
    }

    function sendClick({ target, clientX, clientY }, isNegative) {
        const [width, height] = imageSizes.get(target) ?? [target.naturalWidth, target.naturalHeight];
        // The image is centered in its element, and is never upsampled.
        const box = target.getBoundingClientRect();
        const scale = Math.min(box.width / width, box.height / height, 1);
        const x = Math.round((clientX - box.left - box.width / 2) / scale + width / 2);
        const y = Math.round((clientY - box.top - box.height / 2) / scale + height / 2);
        if (x < 0 || x >= width || y < 0 || y >= height) return;
        const isOnResult = target.closest(".result") !== null;
        pending.mark.push({ order: ++nEvents, x, y, is_negative: isNegative, is_on_result: isOnResult });
        document.getElementById("mark").click();
    }

    function handleClick(event) {
        // Safari reports a Control-click both as a right click and as a click.
        if (!event.target.matches(IMAGES) || hasRightClicked) return;
        sendClick(event, event.shiftKey || event.altKey || event.ctrlKey || event.metaKey);
    }

    function handleRightClick(event) {
        // A long press on a touch screen keeps its menu.
        if (!event.target.matches(IMAGES) || event.pointerType === "touch") return;
        event.preventDefault();
        hasRightClicked = true;
        sendClick(event, true);
    }

    // The arrow keys change the frame of a video, unless they belong to another slider or to the player.
    function handleArrow(event) {
        const slider = document.querySelector("#frame input[type=range]");
        if (!slider || event.target.matches("input[type=range], video") || event.altKey || event.metaKey) return;
        event.preventDefault();
        slider.stepUp(FRAME_STEPS[event.key]);
        slider.dispatchEvent(new Event("input", { bubbles: true }));
    }

    function handleKey(event) {
        const { target } = event;
        if (target.matches("textarea, input[type=text], input[type=number]") && !target.readOnly) {
            // Enter leaves the field for the name, so that the next key is a shortcut again.
            if (event.key === "Enter" && !event.isComposing && target.closest("#rename")) target.blur();
            return;
        }
        if (Object.hasOwn(FRAME_STEPS, event.key)) return handleArrow(event);
        // On a keyboard without Latin letters, the position of the key counts.
        const isLatin = /^[\x00-\x7f]+$/.test(event.key);
        const letter = (isLatin ? event.key : event.code.replace("Key", "")).toLowerCase();
        if (!Object.hasOwn(SHORTCUTS, letter) || event.repeat || event.altKey || event.shiftKey) return;
        if ((event.ctrlKey || event.metaKey) && letter !== "z") return; // Control-N belongs to the browser.
        event.preventDefault();
        document.getElementById(SHORTCUTS[letter]).click();
    }

    const beforeGradio = { capture: true };
    for (const type of ["input", "mousedown", "keydown", "focusout"]) {
        document.addEventListener(type, recordField, beforeGradio);
    }
    document.addEventListener("load", recordSize, beforeGradio);
    document.addEventListener("pointerdown", () => (hasRightClicked = false), beforeGradio);
    document.addEventListener("click", recordButton, beforeGradio);
    document.addEventListener("click", handleClick, beforeGradio);
    document.addEventListener("contextmenu", handleRightClick, beforeGradio);
    document.addEventListener("keydown", handleKey, beforeGradio);
}
